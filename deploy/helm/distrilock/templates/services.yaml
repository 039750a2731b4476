# For HTTP clients and the web UI. Session affinity would keep sending a client to a dead node.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "distrilock.name" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "distrilock.labels" . | nindent 4 }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  {{- if eq (include "distrilock.replicas" .) "1" }}
  # Holders must reach a restarted pod within their grace period, which ends before the pod counts as ready.
  publishNotReadyAddresses: true
  {{- end }}
  {{- if eq .Values.service.type "LoadBalancer" }}
  # The balancer's own health checks then notice a dead node, which takes Kubernetes longer than a grace period.
  externalTrafficPolicy: Local
  loadBalancerSourceRanges: {{ toJson .Values.service.loadBalancerSourceRanges }}
  {{- end }}
  selector: {{- include "distrilock.selector" . | nindent 4 }}
  ports:
    - { name: locks, port: 13123 }
    - { name: http, port: 13124 }
---
# Gives each pod a DNS name. etcd members must find each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "distrilock.name" . }}-pods
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "distrilock.labels" . | nindent 4 }}
    app.kubernetes.io/component: pods
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "distrilock.selector" . | nindent 4 }}
  ports:
    - { name: locks, port: 13123 }
    - { name: http, port: 13124 }
