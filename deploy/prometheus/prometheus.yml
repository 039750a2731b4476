# Scrapes daemons and evaluates the alert rules beside it. Give your own targets.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: distrilock
    metrics_path: /metrics
    # Where the daemon has TLS:
    # scheme: https
    # tls_config: { ca_file: /etc/prometheus/distrilock-ca.pem }
    # Where the daemon has a file of access keys, one whose key may read some name (docs/reference/metrics.md):
    # authorization: { credentials_file: /etc/prometheus/distrilock.access-key }
    static_configs:
      - targets: ["127.0.0.1:13124"]
