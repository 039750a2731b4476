# High availability: three servers that tolerate the loss of any one pod or node.
# Each pod runs an etcd member with its data on a persistent volume (docs/deployment/high-availability.md).
# Requires the Secret "distrilock" with access keys and certificates: see docs/deployment/kubernetes.md.
# Build deploy/docker/Dockerfile, push the image to your registry, and set "image" below.
# Keep "replicas" at 3. To evaluate on fewer than three nodes, remove podAntiAffinity.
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
# Headless service: gives each pod a DNS name, so etcd members can find each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: distrilock-members
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app.kubernetes.io/name: distrilock }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: distrilock
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app.kubernetes.io/name: distrilock }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: distrilock
spec:
  serviceName: distrilock-members
  replicas: 3
  # All members must be running to bootstrap the cluster.
  podManagementPolicy: Parallel
  # During a rolling upgrade, give each etcd member time to catch up before the next pod restarts.
  minReadySeconds: 10
  selector:
    matchLabels: { app.kubernetes.io/name: distrilock }
  template:
    metadata:
      labels: { app.kubernetes.io/name: distrilock }
    spec:
      # Must exceed --drain-timeout (30 s) plus the time to stop etcd (5 s).
      terminationGracePeriodSeconds: 60
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 13123
        runAsGroup: 13123
        fsGroup: 13123
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: { app.kubernetes.io/name: distrilock }
      containers:
        - name: distrilock
          image: distrilock:0.1.0
          args:
            - serve
            - --etcd-managed=distrilock-0.distrilock-members,distrilock-1.distrilock-members,distrilock-2.distrilock-members
            - --etcd-self=$(POD).distrilock-members
            - --etcd-data=/locks
            - --etcd-ca=/run/secrets/distrilock/ca.pem
            - --etcd-cert=/run/secrets/distrilock/cert.pem
            - --etcd-key=/run/secrets/distrilock/key.pem
            # Creates a new cluster if no pod has data. Remove this if all volumes could be missing at once.
            - --bootstrap
            - --address=0.0.0.0:13123
            - --http-address=0.0.0.0:13124
            - --access-keys=/run/secrets/distrilock/access-keys
            - --tls-cert=/run/secrets/distrilock/cert.pem
            - --tls-key=/run/secrets/distrilock/key.pem
          env:
            - name: POD
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
          ports:
            - { name: locks, containerPort: 13123 }
            - { name: http, containerPort: 13124 }
            - { name: peer, containerPort: 13125 }
          # A daemon without data waits for the other two, which may have to wait for their volumes.
          startupProbe:
            httpGet: { path: /livez, port: 13124, scheme: HTTPS }
            periodSeconds: 5
            failureThreshold: 120
          livenessProbe:
            httpGet: { path: /livez, port: 13124, scheme: HTTPS }
            timeoutSeconds: 5
          readinessProbe:
            httpGet: { path: /readyz, port: 13124, scheme: HTTPS }
            periodSeconds: 5
          # No CPU limit: throttling would delay lock renewals.
          resources:
            requests: { cpu: 200m, memory: 512Mi }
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
          requests: { storage: 8Gi }
