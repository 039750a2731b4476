# A single server with its lock files on a persistent volume. For high availability, use three.yaml.
# Requires the Secret "distrilock" with access keys and a certificate: see docs/deployment/kubernetes.md.
# Build deploy/docker/Dockerfile, push the image to your registry, and set "image" below.
# Raise the memory limit for more than 2,048 connections. The volume can be small: a lock file takes 4 KB.
# Keep "replicas" at 1, and keep the StatefulSet: a Deployment can start a pod before the old one has exited.
apiVersion: v1
kind: Service
metadata:
  name: distrilock
spec:
  selector: { app.kubernetes.io/name: distrilock }
  ports:
    - { name: locks, port: 13123 }
    - { name: http, port: 13124 }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: distrilock
spec:
  serviceName: distrilock
  replicas: 1
  selector:
    matchLabels: { app.kubernetes.io/name: distrilock }
  template:
    metadata:
      labels: { app.kubernetes.io/name: distrilock }
    spec:
      # Longer than --drain-timeout (30 s).
      terminationGracePeriodSeconds: 45
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 13123
        runAsGroup: 13123
        fsGroup: 13123
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: distrilock
          image: distrilock:0.1.0
          args:
            - serve
            # Use a subdirectory, because the volume's root may be accessible to other users.
            - --directory=/locks/locks
            - --address=0.0.0.0:13123
            - --http-address=0.0.0.0:13124
            - --access-keys=/run/secrets/distrilock/access-keys
            - --tls-cert=/run/secrets/distrilock/cert.pem
            - --tls-key=/run/secrets/distrilock/key.pem
          ports:
            - { name: locks, containerPort: 13123 }
            - { name: http, containerPort: 13124 }
          startupProbe:
            httpGet: { path: /livez, port: 13124, scheme: HTTPS }
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            httpGet: { path: /livez, port: 13124, scheme: HTTPS }
            timeoutSeconds: 5
          readinessProbe:
            httpGet: { path: /readyz, port: 13124, scheme: HTTPS }
            periodSeconds: 5
          # No CPU limit: throttling would delay lock renewals.
          resources:
            requests: { cpu: 100m, memory: 256Mi }
            limits: { memory: 2Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: locks, mountPath: /locks }
            - { name: secrets, mountPath: /run/secrets/distrilock, readOnly: true }
            - { name: tmp, mountPath: /tmp }
      volumes:
        - name: secrets
          # 0440 in decimal, because YAML versions disagree on octal syntax.
          secret: { secretName: distrilock, defaultMode: 288 }
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: locks
      spec:
        accessModes: [ReadWriteOncePod]
        resources:
          requests: { storage: 1Gi }
