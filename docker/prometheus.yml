# Prometheus configuration for compose.3.yml and compose.10.yml. It scrapes every container that the
# DNS name `warren` resolves to.
global:
  scrape_interval: 5s
  evaluation_interval: 5s
scrape_configs:
  - job_name: warren
    dns_sd_configs:
      - names: [warren]
        type: A
        port: 15692
        refresh_interval: 5s
