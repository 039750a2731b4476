apiVersion: v2
name: distrilock
description: A distributed lock manager
home: https://example.invalid/owner/distrilock
sources:
  - https://example.invalid/owner/distrilock
annotations:
  artifacthub.io/license: MIT
version: 0.1.0
appVersion: 0.1.0
# ReadWriteOncePod volumes are stable from this version.
kubeVersion: ">=1.29.0-0"
