{{- if .Values.backup.enabled }}
{{- $name := include "distrilock.name" . }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name | trunc 45 | trimSuffix "-" }}-backup
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "distrilock.labels" . | nindent 4 }}
spec:
  schedule: {{ quote .Values.backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      template:
        metadata:
          labels: {{- merge (include "distrilock.backupLabels" . | fromYaml) .Values.podLabels .Values.commonLabels | toYaml | nindent 12 }}
          annotations: {{ toJson .Values.podAnnotations }}
        spec:
          restartPolicy: OnFailure
          {{- include "distrilock.podSettings" . | nindent 10 }}
          containers:
            - name: backup
              image: {{ include "distrilock.image" . }}
              imagePullPolicy: {{ .Values.image.pullPolicy }}
              command:
                - sh
                - -ec
                - |
                  distrilock backup "locks-$(date -u +%Y%m%dT%H%M%S).backup" --connect-timeout 1m
                  find . -maxdepth 1 -name 'locks-*.backup' -mtime +{{ .Values.backup.keepDays }} -delete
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
