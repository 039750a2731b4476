{{- if gt (int .Values.replicas) 1 }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "distrilock.name" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "distrilock.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "distrilock.selector" . | nindent 6 }}
{{- end }}
