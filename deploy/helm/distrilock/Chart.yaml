apiVersion: v2
name: distrilock
description: A distributed lock manager
version: 0.1.0
appVersion: 0.1.0
# ReadWriteOncePod volumes are stable from this version.
kubeVersion: ">=1.29.0-0"
