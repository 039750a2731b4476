{{- /* One template makes all credentials, because they depend on each other. Existing ones are reused. */}}
{{- $name := include "distrilock.name" . }}
{{- $rotation := .Values.rotation }}
{{- $state := include "distrilock.rotationState" . | fromJson }}
{{- $step := include "distrilock.rotationStep" . }}
{{- $tls := include "distrilock.readSecret" (list . (include "distrilock.tlsSecret" .)) | fromJson }}
{{- $caPem := get $tls "ca.crt" }}

{{- if eq $step "trust" }}
  {{- if not (or $rotation.clients $rotation.ca) }}
    {{- fail "rotation.step=trust requires rotation.clients or rotation.ca." }}
  {{- end }}
  {{- if or (and $rotation.ca .Values.tls.existingSecret) (and $rotation.clients .Values.accessKeys.existingSecret) }}
    {{- fail "The chart replaces only the credentials that it has generated. Use distrilock init for those that it has written." }}
  {{- end }}
  {{- $_ := set $state "scope" (toJson (omit $rotation "step")) }}
{{- else if and $rotation.step (or $step (ne $rotation.step "retire")) (or $rotation.clients $rotation.ca) }}
  {{- if ne $state.scope (toJson (omit $rotation "step")) }}
    {{- fail (printf "Finish the current rotation, of %s, before you change rotation.clients or rotation.ca." $state.scope) }}
  {{- end }}
{{- end }}

{{- if not .Values.tls.existingSecret }}
  {{- $signer := include "distrilock.readSecret" (list . (printf "%s-ca" $name)) | fromJson }}
  {{- if not $signer }}
    {{- if $tls }}
      {{- fail (printf "The Secret %s-ca is missing, and a new CA would lock out all clients. Restore the Secret." $name) }}
    {{- end }}
    {{- if not (or .Values.preview (include "distrilock.canLookUp" .)) }}
      {{- fail "Cannot read the cluster's Secrets, so every deployment would replace all credentials. With Argo CD or helm template, set tls.existingSecret and accessKeys.existingSecret, as distrilock init --kubernetes does. To only look at the output, set preview=true." }}
    {{- end }}
    {{- $new := genCA (printf "distrilock CA %s" (randAlphaNum 8)) 7300 }}
    {{- $signer = dict "ca.crt" $new.Cert "ca.key" $new.Key }}
  {{- end }}

  {{- if and (eq $step "trust") $rotation.ca }}
    {{- $new := genCA (printf "distrilock CA %s" (randAlphaNum 8)) 7300 }}
    {{- $state = merge (dict "new-ca.crt" $new.Cert "new-ca.key" $new.Key "trusted.crt" (print (get $signer "ca.crt") $new.Cert)) $state }}
  {{- else if and (eq $step "switch") (hasKey $state "new-ca.crt") }}
    {{- $signer = dict "ca.crt" (get $state "new-ca.crt") "ca.key" (get $state "new-ca.key") }}
    {{- $state = omit $state "new-ca.crt" "new-ca.key" }}
  {{- else if eq $step "retire" }}
    {{- $state = omit $state "trusted.crt" }}
  {{- end }}
  {{- $caPem = get $state "trusted.crt" | default (get $signer "ca.crt") }}
  {{- include "distrilock.writeSecret" (list . "ca" $signer) }}

  {{- /* The certificate names every pod that there can be, so that scaling and rollbacks need no new one. */}}
  {{- $hosts := list }}
  {{- range until 5 }}
    {{- $hosts = append $hosts (printf "%s-%d.%s" $name . (include "distrilock.podDomain" $)) }}
  {{- end }}
  {{- $hosts = concat $hosts (list $name (printf "%s.%s" $name .Release.Namespace) (include "distrilock.serviceHost" .) "localhost") }}
  {{- $addresses := list "127.0.0.1" "::1" }}
  {{- range .Values.tls.aliases }}
    {{- if regexMatch ":|^[0-9.]+$" . }}
      {{- $addresses = append $addresses . }}
    {{- else }}
      {{- $hosts = append $hosts . }}
    {{- end }}
  {{- end }}
  {{- $request := list $hosts $addresses (get $signer "ca.crt") | toJson | sha256sum }}
  {{- if ne (get $tls "request") $request }}
    {{- $ca := buildCustomCert (get $signer "ca.crt" | b64enc) (get $signer "ca.key" | b64enc) }}
    {{- $issued := genSignedCert "distrilock" $addresses $hosts 1825 $ca }}
    {{- $tls = dict "tls.crt" $issued.Cert "tls.key" $issued.Key "request" $request }}
  {{- end }}
  {{- include "distrilock.writeSecret" (list . "tls" (set $tls "ca.crt" $caPem)) }}
{{- end }}

{{- if not .Values.accessKeys.existingSecret }}
  {{- if not $caPem }}
    {{- fail (printf "Cannot read ca.crt from the Secret %s. Create it first, or also set accessKeys.existingSecret." .Values.tls.existingSecret) }}
  {{- end }}
  {{- /* "status" lets "kubectl exec" look at locks. Whoever can run that can read the store anyway. */}}
  {{- $clients := merge (dict "admin" "read,acquire,break,admin:*" "status" "read,monitor:*") (.Values.clients | default dict) }}
  {{- if .Values.serviceMonitor.enabled }}
    {{- $clients = merge $clients (dict "prometheus" "monitor:*") }}
  {{- end }}
  {{- range $rotation.clients }}
    {{- if and (eq $step "trust") (not (get $clients .)) }}
      {{- fail (printf "Cannot replace the key of %q: there is no such client." .) }}
    {{- end }}
  {{- end }}
  {{- $servers := include "distrilock.servers" . | splitList "," }}
  {{- $accepted := get (include "distrilock.readSecret" (list . (printf "%s-access-keys" $name)) | fromJson) "access-keys" }}
  {{- $accessKeys := "" }}
  {{- range $client, $rules := $clients }}
    {{- if $rules }}
      {{- $new := printf "new-key.%s" $client }}
      {{- $old := printf "old-key.%s" $client }}
      {{- $key := get (include "distrilock.readSecret" (list $ (printf "%s-client-%s" $name $client)) | fromJson) "access-key" }}
      {{- /* A hook cannot delete the Secret of a client that is removed. Its key must stay revoked if it returns. */}}
      {{- if or (not $key) (and $accepted (not (contains (sha256sum $key) $accepted))) }}
        {{- $key = printf "dlk_%s" (randAlphaNum 43) }}
        {{- $state = omit $state $old }}
      {{- end }}

      {{- if and (eq $step "trust") (has $client $rotation.clients) }}
        {{- $_ := set $state $new (printf "dlk_%s" (randAlphaNum 43)) }}
      {{- else if and (eq $step "switch") (hasKey $state $new) }}
        {{- $_ := set $state $old (sha256sum $key) }}
        {{- $key = get $state $new }}
        {{- $state = omit $state $new }}
      {{- else if eq $step "retire" }}
        {{- $state = omit $state $old }}
      {{- end }}

      {{- $digests := list (sha256sum $key) (get $state $old) }}
      {{- with get $state $new }}
        {{- $digests = append $digests (sha256sum .) }}
      {{- end }}
      {{- range $digests | compact | uniq | sortAlpha }}
        {{- $accessKeys = printf "%s%s sha256:%s %s\n" $accessKeys $client . $rules }}
      {{- end }}
      {{- $config := dict "servers" $servers "accessKey" $key "ca" $caPem | toPrettyJson }}
      {{- $files := dict "client.json" $config "access-key" $key "ca.crt" $caPem }}
      {{- include "distrilock.writeSecret" (list $ (printf "client-%s" $client) $files) }}
    {{- end }}
  {{- end }}
  {{- include "distrilock.writeSecret" (list . "access-keys" (dict "access-keys" $accessKeys)) }}
{{- end }}

{{- if $step }}
  {{- $state = merge (dict "step" $step "time" (now | unixEpoch)) $state }}
  {{- $_ := set $state "ca-step" (include "distrilock.caStep" .) }}
{{- end }}
{{- if $state }}
  {{- include "distrilock.writeSecret" (list . "rotation" $state) }}
{{- end }}
