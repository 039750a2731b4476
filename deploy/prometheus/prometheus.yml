# Scrapes distrilock and evaluates alerts.yml. Replace the targets with your servers.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: distrilock
    metrics_path: /metrics
    # With TLS:
    # scheme: https
    # tls_config: { ca_file: /etc/prometheus/distrilock-ca.pem }
    # With --access-keys, use a key with read permission on at least one name (docs/reference/metrics.md):
    # authorization: { credentials_file: /etc/prometheus/distrilock.access-key }
    static_configs:
      - targets: ["127.0.0.1:13124"]
