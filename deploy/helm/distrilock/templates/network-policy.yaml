{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "distrilock.name" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "distrilock.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "distrilock.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    # etcd and forwarding.
    - ports: [{ port: 2379 }, { port: 2380 }, { port: 13125 }]
      from:
        - podSelector:
            matchLabels: {{- include "distrilock.selector" . | nindent 14 }}
    - ports: [{ port: 13123 }, { port: 13124 }]
      {{- with .Values.networkPolicy.clients }}
      from:
        - podSelector:
            matchLabels: {{- include "distrilock.jobLabels" $ | nindent 14 }}
        {{- range . }}
        - {{ toJson . }}
        {{- end }}
      {{- end }}
{{- end }}
