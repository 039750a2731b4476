# See docs/deployment/kubernetes.md.

image:
  repository: distrilock
  # Default: the chart's appVersion.
  tag: ""
  # For example: [{ name: registry }]
  pullSecrets: []

# 3 for high availability, or 1. With an external etcd, 2 works too.
replicas: 3

# Each client's permissions. The Secret NAME-client-CLIENT holds its client.json. "admin" is always added.
clients:
  app: "read,acquire:*"

accessKeys:
  # A Secret with your own "access-keys" file. "clients" is then ignored.
  existingSecret: ""

tls:
  # A Secret with your own tls.crt, tls.key and ca.crt, as cert-manager writes it.
  existingSecret: ""
  # More DNS names for the generated certificate, such as a load balancer's.
  aliases: []

# Lets "helm template" and "helm diff" generate throwaway credentials. Never deploy their output.
preview: false

externalEtcd:
  # URLs such as https://etcd1:2379. If empty, three replicas run their own etcd.
  endpoints: []
  # A Secret with etcd's ca.crt, and a client's tls.crt and tls.key.
  existingSecret: ""

# More options for "distrilock serve", and environment variables in the format of a container's "env".
extraArgs: []
extraEnv: []

storage:
  # Holds etcd's database (up to 2 GB) and its log, and the lock history (256 MB by default).
  size: 8Gi
  # Default: the cluster's default class.
  className: ""
  # Use ReadWriteOnce if your storage has no CSI driver.
  accessMode: ReadWriteOncePod

# No CPU limit: throttling would delay lock renewals. Each GB of memory allows 1,024 connections.
resources:
  requests: { cpu: 200m, memory: 512Mi }
  limits: { memory: 2Gi }

antiAffinity:
  # Disable this to evaluate three replicas on fewer nodes.
  enabled: true
  topologyKey: kubernetes.io/hostname
nodeSelector: {}
tolerations: []
podLabels: {}
podAnnotations: {}
priorityClassName: ""

serviceMonitor:
  # Requires the Prometheus Operator. Adds the client "prometheus". With your own access keys, create the
  # Secret NAME-client-prometheus with an "access-key" yourself.
  enabled: false
  labels: {}
