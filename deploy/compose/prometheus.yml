# Prometheus configuration for the servers in cluster.yml.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: distrilock
    metrics_path: /metrics
    static_configs:
      - targets: ["distrilock1:13124", "distrilock2:13124", "distrilock3:13124"]
