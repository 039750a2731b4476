{{/* A StatefulSet's name must leave room for a revision hash in a label of 63 characters. */}}
{{- define "distrilock.name" -}}
{{- $name := ternary .Release.Name (printf "%s-distrilock" .Release.Name) (contains "distrilock" .Release.Name) -}}
{{- $name | trunc 52 | trimSuffix "-" -}}
{{- end -}}

{{- define "distrilock.selector" -}}
app.kubernetes.io/name: distrilock
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "distrilock.labels" -}}
{{- merge (include "distrilock.selector" . | fromYaml) .Values.commonLabels | toYaml -}}
{{- end -}}

{{/* These must differ from the servers' labels, or the Services would select the backup pods. */}}
{{- define "distrilock.backupLabels" -}}
app.kubernetes.io/name: distrilock-backup
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "distrilock.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- with .Values.image.digest }}@{{ . }}{{ end }}
{{- end -}}

{{/* The fields of a pod's spec that the servers and the backup job share. */}}
{{- define "distrilock.podSettings" -}}
automountServiceAccountToken: false
# Service links would add DISTRILOCK_* variables, which the server reads as options.
enableServiceLinks: false
{{- if or .Values.serviceAccount.create .Values.serviceAccount.name }}
serviceAccountName: {{ .Values.serviceAccount.name | default (include "distrilock.name" .) }}
{{- end }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- range $field, $value := pick .Values "nodeSelector" "tolerations" "priorityClassName" }}
{{- if $value }}
{{ $field }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- /* The volumes need a group. OpenShift assigns one, and refuses any other. */}}
{{- $group := ternary dict (dict "fsGroup" 13123) (.Capabilities.APIVersions.Has "security.openshift.io/v1") }}
securityContext: {{ merge (deepCopy (.Values.podSecurityContext | default dict)) $group | toJson }}
{{- end -}}

{{- define "distrilock.store" -}}
{{- if .Values.externalEtcd.endpoints -}}
external-etcd
{{- else if or (has (int .Values.replicas) (list 3 5)) (and .Values.managedEtcd (eq (int .Values.replicas) 1)) -}}
managed-etcd
{{- else if eq (int .Values.replicas) 1 -}}
directory
{{- else -}}
{{- fail "Two replicas tolerate no failure, and four no more than three. Set replicas to 1, 3 or 5, or set externalEtcd.endpoints." -}}
{{- end -}}
{{- end -}}

{{- define "distrilock.tlsSecret" -}}
{{- .Values.tls.existingSecret | default (printf "%s-tls" (include "distrilock.name" .)) -}}
{{- end -}}

{{- define "distrilock.serviceHost" -}}
{{ include "distrilock.name" . }}.{{ .Release.Namespace }}.svc
{{- end -}}

{{- define "distrilock.podDomain" -}}
{{ include "distrilock.name" . }}-pods.{{ .Release.Namespace }}.svc
{{- end -}}

{{/* The DNS names of all pods, separated by commas. */}}
{{- define "distrilock.podHosts" -}}
{{- range $index := until (int .Values.replicas) -}}
{{ if $index }},{{ end }}{{ include "distrilock.name" $ }}-{{ $index }}.{{ include "distrilock.podDomain" $ }}
{{- end -}}
{{- end -}}

{{/*
The addresses for clients, separated by commas. A Service keeps routing to a dead node for longer than the grace
period, so clients get every pod's address. For a single pod the Service is better, because its IP address
survives a restart of the pod, and DNS caches do not delay the reconnect.
*/}}
{{- define "distrilock.servers" -}}
{{- if eq (int .Values.replicas) 1 -}}
distrilocks://{{ include "distrilock.serviceHost" . }}
{{- else -}}
distrilocks://{{ include "distrilock.podHosts" . | replace "," ",distrilocks://" }}
{{- end -}}
{{- end -}}

{{/* Renders a Secret from a list of the root context, a name suffix and a dictionary of files. */}}
{{- define "distrilock.secret" -}}
{{- $root := index . 0 }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "distrilock.name" $root }}-{{ index . 1 }}
  namespace: {{ quote $root.Release.Namespace }}
  labels: {{- include "distrilock.labels" $root | nindent 4 }}
data:
  {{- range $file, $content := index . 2 }}
  {{ $file }}: {{ b64enc $content | quote }}
  {{- end }}
{{- end -}}
