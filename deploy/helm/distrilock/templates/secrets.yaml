{{- /* One template makes all credentials, because they depend on each other. Existing ones are reused. */}}
{{- $name := include "distrilock.name" . }}
{{- $namespace := .Release.Namespace }}
{{- $saved := dict }}
{{- range $file, $content := (lookup "v1" "Secret" $namespace (include "distrilock.tlsSecret" .)).data }}
  {{- $_ := set $saved $file (b64dec $content) }}
{{- end }}
{{- $caPem := get $saved "ca.crt" }}

{{- if not .Values.tls.existingSecret }}
  {{- $ca := "" }}
  {{- with (lookup "v1" "Secret" $namespace (printf "%s-ca" $name)).data }}
    {{- $ca = buildCustomCert (get . "ca.crt") (get . "ca.key") }}
  {{- else }}
    {{- if $saved }}
      {{- fail (printf "The Secret %s-ca is missing, and a new CA would lock out all clients. Restore the Secret." $name) }}
    {{- end }}
    {{- /* With access to a cluster, even an empty list has fields. */}}
    {{- if not (or .Values.preview (lookup "v1" "Secret" $namespace "")) }}
      {{- fail "Cannot read the cluster's Secrets, so every deployment would replace all credentials. With Argo CD or helm template, set tls.existingSecret and accessKeys.existingSecret, as distrilock init --kubernetes does. To only look at the output, set preview=true." }}
    {{- end }}
    {{- $ca = genCA (printf "distrilock CA %s" (randAlphaNum 8)) 7300 }}
  {{- end }}
  {{- $caPem = $ca.Cert }}
  {{- include "distrilock.secret" (list . "ca" (dict "ca.crt" $ca.Cert "ca.key" $ca.Key)) }}

  {{- $serviceHosts := list $name (printf "%s.%s" $name $namespace) (include "distrilock.serviceHost" .) "localhost" }}
  {{- $hosts := concat (include "distrilock.podHosts" . | splitList ",") $serviceHosts .Values.tls.aliases }}
  {{- $files := $saved }}
  {{- if ne (get $saved "hosts") (join "," $hosts) }}
    {{- $issued := genSignedCert "distrilock" (list "127.0.0.1") $hosts 1825 $ca }}
    {{- $files = dict "tls.crt" $issued.Cert "tls.key" $issued.Key "ca.crt" $ca.Cert "hosts" (join "," $hosts) }}
  {{- end }}
  {{- include "distrilock.secret" (list . "tls" $files) }}
{{- end }}

{{- if not .Values.accessKeys.existingSecret }}
  {{- if not $caPem }}
    {{- fail (printf "Cannot read ca.crt from the Secret %s. Create it first, or also set accessKeys.existingSecret." .Values.tls.existingSecret) }}
  {{- end }}
  {{- $clients := merge (dict "admin" "read,acquire,break,admin:*" "status" "monitor:*") (.Values.clients | default dict) }}
  {{- if .Values.serviceMonitor.enabled }}
    {{- $clients = merge $clients (dict "prometheus" "read:*") }}
  {{- end }}
  {{- $servers := include "distrilock.servers" . | splitList "," }}
  {{- $accessKeys := "" }}
  {{- range $client, $rules := $clients }}
    {{- if $rules }}
      {{- $key := printf "dlk_%s" (randAlphaNum 43) }}
      {{- with (lookup "v1" "Secret" $namespace (printf "%s-client-%s" $name $client)).data }}
        {{- $key = get . "access-key" | b64dec }}
      {{- end }}
      {{- $accessKeys = printf "%s%s sha256:%s %s\n" $accessKeys $client (sha256sum $key) $rules }}
      {{- $config := dict "servers" $servers "accessKey" $key "ca" $caPem | toPrettyJson }}
      {{- $files := dict "client.json" $config "access-key" $key "ca.crt" $caPem }}
      {{- include "distrilock.secret" (list $ (printf "client-%s" $client) $files) }}
    {{- end }}
  {{- end }}
  {{- include "distrilock.secret" (list . "access-keys" (dict "access-keys" $accessKeys)) }}
{{- end }}
