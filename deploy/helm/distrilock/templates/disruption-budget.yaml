{{- if gt (include "distrilock.replicas" . | int) 1 }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "distrilock.name" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "distrilock.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  {{- if ne (include "distrilock.store" .) "managed-etcd" }}
  # No pod is ready while the database is down, which must not keep their nodes from being drained.
  unhealthyPodEvictionPolicy: AlwaysAllow
  {{- end }}
  selector:
    matchLabels: {{- include "distrilock.selector" . | nindent 6 }}
{{- end }}
