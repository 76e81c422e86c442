# Prometheus: scrape the nodes and load the alert rules beside this file.
# Each node needs metrics-listen = "0.0.0.0:14305" in its configuration.
rule_files:
  - alerts.yml

scrape_configs:
  - job_name: eagle-node
    static_configs:
      - targets: ["10.0.0.1:14305", "10.0.0.2:14305"]
