{{- /*
A rollback renders no template, and Argo CD renders them without a cluster, so "distrilock.checkUpgrade" protects
neither. This hook asks the running servers instead. It passes if they do not respond, or it would block repairs.
*/}}
{{- if eq (include "distrilock.store" .) "managed-etcd" }}
{{- $name := include "distrilock.name" . }}
{{- $settings := include "distrilock.podSettings" . | fromYaml }}
{{- if .Values.serviceAccount.create }}
  {{- /* Argo CD also runs the hook before its first sync, when the account does not exist yet. */}}
  {{- $settings = omit $settings "serviceAccountName" }}
{{- end }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-quorum
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "distrilock.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-rollback{{ if not (include "distrilock.canLookUp" .) }},pre-upgrade{{ end }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  template:
    metadata: {{- include "distrilock.jobPodMetadata" . | nindent 6 }}
    spec:
      restartPolicy: Never
      {{- toYaml $settings | nindent 6 }}
      containers:
        - name: quorum
          image: {{ include "distrilock.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command:
            - sh
            - -ec
            - |
              status=$(distrilock status -o json --connect-timeout 10s) || exit 0
              voters=$(printf %s "$status" | deno eval '
                const { health } = await new Response(Deno.stdin.readable).json();
                console.log(String(health.etcdMembers.filter(({ role }) => role !== "learner").length));')
              [ "$voters" -gt "$REPLICAS" ] || exit 0
              echo "Cannot go to $REPLICAS replicas: etcd has $voters members, and would lose its quorum."
              echo 'Keep the current number, or follow "Add or remove replicas" in the Kubernetes guide.'
              echo 'If the release is left as pending-rollback, roll back to the revision that is deployed.'
              exit 1
          env:
            - { name: REPLICAS, value: {{ include "distrilock.replicas" . | quote }} }
            - { name: DISTRILOCK_CLIENT_CONFIG, value: /run/secrets/status/client.json }
          resources: {{ toJson .Values.backup.resources }}
          securityContext: {{ toJson .Values.securityContext }}
          volumeMounts:
            - { name: status, mountPath: /run/secrets/status, readOnly: true }
      volumes:
        - { name: status, secret: { secretName: {{ $name }}-client-status, defaultMode: 288, optional: true } }
{{- end }}
