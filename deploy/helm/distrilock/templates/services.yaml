# For HTTP clients and the web UI. Session affinity would keep sending a client to a dead node.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "distrilock.name" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "distrilock.labels" . | nindent 4 }}
spec:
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
