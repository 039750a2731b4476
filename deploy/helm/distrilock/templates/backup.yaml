{{- if .Values.backup.enabled }}
{{- $name := include "distrilock.name" . }}
{{- range $job := list "backup" "restore" }}
{{- with $ }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name | trunc 44 | trimSuffix "-" }}-{{ $job }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "distrilock.labels" . | nindent 4 }}
spec:
  schedule: {{ quote .Values.backup.schedule }}
  concurrencyPolicy: Forbid
  {{- if eq $job "restore" }}
  # Only a template for "kubectl create job".
  suspend: true
  {{- end }}
  jobTemplate:
    spec:
      template:
        metadata: {{- include "distrilock.jobPodMetadata" . | nindent 10 }}
        spec:
          restartPolicy: OnFailure
          {{- include "distrilock.podSettings" . | nindent 10 }}
          containers:
            - name: {{ $job }}
              image: {{ include "distrilock.image" . }}
              imagePullPolicy: {{ .Values.image.pullPolicy }}
              command:
                - sh
                - -ec
                - |
                  {{- if eq $job "backup" }}
                  distrilock backup "locks-$(date -u +%Y%m%dT%H%M%S).backup" --connect-timeout 1m
                  find . -maxdepth 1 -name 'locks-*.backup' -mtime +{{ .Values.backup.keepDays }} -delete
                  {{- else }}
                  # Waits an hour for "kubectl exec". The first process of a container ignores signals by default.
                  trap exit TERM
                  sleep 3600 & wait
                  {{- end }}
              workingDir: /backup
              env:
                - { name: DISTRILOCK_CLIENT_CONFIG, value: /run/secrets/admin/client.json }
              resources: {{ toJson .Values.backup.resources }}
              securityContext: {{ toJson .Values.securityContext }}
              volumeMounts:
                - { name: backup, mountPath: /backup }
                - { name: admin, mountPath: /run/secrets/admin, readOnly: true }
          volumes:
            - name: backup
              persistentVolumeClaim:
                claimName: {{ required "Backups need a volume. Set backup.existingClaim." .Values.backup.existingClaim | quote }}
            - { name: admin, secret: { secretName: {{ $name }}-client-admin, defaultMode: 288 } }
{{- end }}
{{- end }}
{{- end }}
