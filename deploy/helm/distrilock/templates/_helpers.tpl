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

{{/* These must differ from the servers' labels, or the Services would select the jobs' pods. */}}
{{- define "distrilock.jobLabels" -}}
app.kubernetes.io/name: distrilock-job
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "distrilock.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- with .Values.image.digest }}@{{ . }}{{ end }}
{{- end -}}

{{/* The fields of a pod's spec that the servers and the jobs share. */}}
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

{{- define "distrilock.jobPodMetadata" -}}
labels: {{- merge (include "distrilock.jobLabels" . | fromYaml) .Values.podLabels .Values.commonLabels | toYaml | nindent 2 }}
annotations: {{ toJson .Values.podAnnotations }}
{{- end -}}

{{- define "distrilock.replicas" -}}
{{- $hasDatabase := or .Values.postgres.existingSecret .Values.externalEtcd.endpoints -}}
{{- .Values.replicas | default (ternary 3 2 (empty $hasDatabase)) | int -}}
{{- end -}}

{{- define "distrilock.store" -}}
{{- $replicas := include "distrilock.replicas" . | int -}}
{{- $postgres := .Values.postgres -}}
{{- if $postgres.existingSecret -}}
{{- if or .Values.externalEtcd.endpoints .Values.managedEtcd -}}
{{- fail "Cannot combine postgres.existingSecret with externalEtcd or managedEtcd." -}}
{{- end -}}
postgres
{{- else if or $postgres.url $postgres.caSecret $postgres.losslessFailover -}}
{{- fail "The values under postgres require postgres.existingSecret, the Secret with the database's URL or password." -}}
{{- else if .Values.externalEtcd.endpoints -}}
external-etcd
{{- else if or (has $replicas (list 3 5)) (and .Values.managedEtcd (eq $replicas 1)) -}}
managed-etcd
{{- else if eq $replicas 1 -}}
directory
{{- else -}}
{{- fail "Two replicas of etcd tolerate no failure, and four no more than three. Set replicas to 1, 3 or 5, or set postgres.existingSecret." -}}
{{- end -}}
{{- end -}}

{{/* Empty if the pods have no PersistentVolumeClaims. */}}
{{- define "distrilock.hasClaims" -}}
{{- if or .Values.storage.keepHistory (has (include "distrilock.store" .) (list "directory" "managed-etcd")) }}true{{ end -}}
{{- end -}}

{{/*
Labels for the StatefulSet's selector, which is immutable. No tool, and no rollback, can therefore roll out pods on
another store or database, which would grant the same locks as the pods that still run.
*/}}
{{- define "distrilock.storeLabels" -}}
distrilock/store: {{ include "distrilock.store" . }}
{{- with .Values.postgres.existingSecret }}
distrilock/database: {{ printf "%s %s" . (include "distrilock.databaseOf" $.Values.postgres.url) | sha256sum | trunc 16 | quote }}
{{- end }}
{{- end -}}

{{/* Empty when the chart is rendered without a cluster. With one, even an empty list has fields. */}}
{{- define "distrilock.canLookUp" -}}
{{- if lookup "v1" "Secret" .Release.Namespace "" }}true{{ end -}}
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
{{- range $index := until (include "distrilock.replicas" . | int) -}}
{{ if $index }},{{ end }}{{ include "distrilock.name" $ }}-{{ $index }}.{{ include "distrilock.podDomain" $ }}
{{- end -}}
{{- end -}}

{{/*
The addresses for clients, separated by commas. A Service keeps routing to a dead node for longer than the grace
period, so clients get every pod's address. For a single pod the Service is better, because its IP address
survives a restart of the pod, and DNS caches do not delay the reconnect.
*/}}
{{- define "distrilock.servers" -}}
{{- if eq (include "distrilock.replicas" .) "1" -}}
distrilocks://{{ include "distrilock.serviceHost" . }}
{{- else -}}
distrilocks://{{ include "distrilock.podHosts" . | replace "," ",distrilocks://" }}
{{- end -}}
{{- end -}}
