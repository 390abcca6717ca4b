# The configuration for compose.yaml. It scrapes RabbitMQ and every worker, which it discovers through DNS.
global:
  scrape_interval: 15s

rule_files: [/etc/prometheus/rules.yaml]

scrape_configs:
  - job_name: actorjobs
    dns_sd_configs:
      - names: [worker]
        type: A
        port: 9464
  - job_name: rabbitmq
    static_configs:
      - targets: ["rabbitmq:15692"]
