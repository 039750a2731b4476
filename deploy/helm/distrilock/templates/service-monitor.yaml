{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "distrilock.name" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- merge (include "distrilock.labels" . | fromYaml) .Values.serviceMonitor.labels | toYaml | nindent 4 }}
spec:
  # The alert rules expect job="distrilock".
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: {{- include "distrilock.selector" . | nindent 6 }}
      app.kubernetes.io/component: pods
  endpoints:
    - port: http
      scheme: https
      authorization:
        credentials: { name: {{ include "distrilock.name" . }}-client-prometheus, key: access-key }
      tlsConfig:
        serverName: {{ include "distrilock.serviceHost" . }}
        ca:
          secret: { name: {{ include "distrilock.tlsSecret" . }}, key: ca.crt }
{{- end }}
