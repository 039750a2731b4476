{{/* Returns the decoded files of a Secret as JSON, from a list of the root context and the Secret's name. */}}
{{- define "distrilock.readSecret" -}}
{{- $files := dict }}
{{- range $file, $content := (lookup "v1" "Secret" (first .).Release.Namespace (last .)).data }}
  {{- $_ := set $files $file (b64dec $content) }}
{{- end }}
{{- toJson $files }}
{{- end -}}

{{/*
Writes a Secret, from a list of the root context, a name suffix and a dictionary of files.

The Secret is a hook, and so not part of the release: "helm rollback" would otherwise bring back revoked keys. Helm
deletes a hook before it creates it again, so a Secret that is up to date is left out.
*/}}
{{- define "distrilock.writeSecret" -}}
{{- $root := index . 0 }}
{{- $suffix := index . 1 }}
{{- $files := index . 2 }}
{{- $name := printf "%s-%s" (include "distrilock.name" $root) $suffix }}
{{- $saved := lookup "v1" "Secret" $root.Release.Namespace $name }}
{{- if and $saved (ne (dig "metadata" "labels" "app.kubernetes.io/instance" "" $saved) $root.Release.Name) }}
  {{- fail (printf "The Secret %s exists, but this release has not generated it. To use your own credentials, set tls.existingSecret and accessKeys.existingSecret." $name) }}
{{- end }}
{{- if ne (include "distrilock.readSecret" (list $root $name)) (toJson $files) }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  namespace: {{ quote $root.Release.Namespace }}
  labels: {{- include "distrilock.labels" $root | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    {{- /* A step is recorded last, so that it is repeated if Helm is interrupted. */}}
    helm.sh/hook-weight: {{ ternary "1" "0" (eq $suffix "rotation") | quote }}
data:
  {{- range $file, $content := $files }}
  {{ $file }}: {{ b64enc $content | quote }}
  {{- end }}
{{- end }}
{{- end -}}

{{/*
Returns the state of the latest rotation as JSON. It is in a Secret, because a rollback also restores the values.

  step, time                 The last step that has run, and when, in Unix seconds
  scope                      What is being replaced
  new-key.CLIENT             A key that the servers accept, and that its client has yet to get
  old-key.CLIENT             The digest of a key that its client has given up, and that the servers still accept
  new-ca.crt, new-ca.key     A CA that is trusted, but does not sign yet
  trusted.crt                Both CAs
  ca-step                    Changes with each step of a rotation that includes the CA
*/}}
{{- define "distrilock.rotationState" -}}
{{- include "distrilock.readSecret" (list . (printf "%s-rotation" (include "distrilock.name" .))) }}
{{- end -}}

{{/* The step of a rotation that this upgrade runs, if any. Fails if the step would refuse a client. */}}
{{- define "distrilock.rotationStep" -}}
{{- $state := include "distrilock.rotationState" . | fromJson }}
{{- $last := $state.step | default "retire" }}
{{- $step := .Values.rotation.step }}
{{- if and $step (ne $step $last) }}
  {{- $next := get (dict "retire" "trust" "trust" "switch" "switch" "retire") $last }}
  {{- if ne $step $next }}
    {{- fail (printf "Cannot run rotation.step=%s: the next step is %s. To replace nothing, set rotation.step to an empty string." $step $next) }}
  {{- end }}
  {{- /* The kubelet updates a mounted Secret at its next sync, which by default comes within 90 s. */}}
  {{- $seconds := sub (add (int64 $state.time) 120) (now | unixEpoch | int64) }}
  {{- if and (ne $step "trust") (gt $seconds 0) }}
    {{- fail (printf "Cannot run rotation.step=%s yet: running pods may not have the Secrets of the previous step. Try again in %d s." $step $seconds) }}
  {{- end }}
  {{- /* An etcd member that has not restarted since the previous step would refuse the others. */}}
  {{- $status := (lookup "apps/v1" "StatefulSet" .Release.Namespace (include "distrilock.name" .)).status | default dict }}
  {{- if and (hasKey $state "trusted.crt") (ne (get $status "currentRevision") (get $status "updateRevision")) }}
    {{- fail (printf "Cannot run rotation.step=%s yet: the pods are still being restarted. See kubectl rollout status." $step) }}
  {{- end }}
  {{- $step }}
{{- end }}
{{- end -}}

{{/* The value of "ca-step" after this upgrade. */}}
{{- define "distrilock.caStep" -}}
{{- $state := include "distrilock.rotationState" . | fromJson }}
{{- $step := include "distrilock.rotationStep" . }}
{{- if and $step (ternary .Values.rotation.ca (hasKey $state "trusted.crt") (eq $step "trust")) }}
  {{- printf "%s-%d" $step .Release.Revision }}
{{- else }}
  {{- get $state "ca-step" }}
{{- end }}
{{- end -}}
