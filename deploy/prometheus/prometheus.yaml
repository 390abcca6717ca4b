# The configuration for compose.yaml. It scrapes RabbitMQ and every worker, which it discovers through DNS.
global:
  scrape_interval: 15s

rule_files: [/etc/prometheus/rules.yaml, /etc/prometheus/rabbitmq-rules.yaml]

scrape_configs:
  - job_name: actorjobs
    dns_sd_configs:
      - names: [worker]
        type: A
        port: 9464
  - job_name: rabbitmq
    static_configs:
      - targets: ["rabbitmq:15692"]
  # The default endpoint adds up all queues. In a cluster, list every node in both jobs.
  - job_name: rabbitmq-queues
    metrics_path: /metrics/detailed
    params:
      family: [queue_coarse_metrics, queue_consumer_count]
    static_configs:
      - targets: ["rabbitmq:15692"]
