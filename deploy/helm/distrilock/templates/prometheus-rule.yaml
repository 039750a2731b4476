{{- if .Values.prometheusRule.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "distrilock.name" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- merge (include "distrilock.labels" . | fromYaml) .Values.prometheusRule.labels | toYaml | nindent 4 }}
{{- /* A copy of deploy/prometheus/alerts.yml, because a chart cannot read files outside its directory. */}}
spec: {{ .Files.Get "alerts.yml" | fromYaml | toJson }}
{{- end }}
