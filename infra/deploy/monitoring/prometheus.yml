# Start it on the head node of the Ray cluster: prometheus --config.file prometheus.yml
global: {scrape_interval: 15s, evaluation_interval: 15s}
rule_files: [alerts.yaml]
scrape_configs:
  - job_name: ray
    file_sd_configs:
      # Ray lists all nodes in its default folder. If you set RAY_TMPDIR, replace /tmp by its value.
      - files: [/tmp/ray/prom_metrics_service_discovery.json]
