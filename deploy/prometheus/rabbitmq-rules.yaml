# Alerting rules for RabbitMQ's own metrics. They fire even if no worker is running, and need both RabbitMQ scrape jobs
# in prometheus.yaml. To test them: promtool test rules rabbitmq-rules_test.yaml
#
# Several nodes of a cluster can report the same queue, so aggregate with max, never sum.
groups:
  - name: actorjobs-rabbitmq
    rules:
      - record: actorjobs:rabbitmq_messages_ready:max
        expr: max by (job, vhost, queue) (rabbitmq_detailed_queue_messages_ready{queue=~"aj[.]v2:[^:]+:q[.].+"})
      # An alarm on any node blocks the publishers of the whole cluster.
      - record: actorjobs:rabbitmq_alarm
        expr: group by (job) (rabbitmq_alarms_memory_used_watermark > 0 or rabbitmq_alarms_free_disk_space_watermark > 0)

      # If work has stopped, rules.yaml pages for the cause. RabbitMQ's series do not have the workers' job label, so
      # the next two tickets wait until no such page is firing in any environment.
      - alert: ActorjobsRabbitmqNoConsumers
        expr: >-
          actorjobs:rabbitmq_messages_ready:max > 0
          unless max by (job, vhost, queue) (rabbitmq_detailed_queue_consumers) > 0
          unless on () ALERTS{alertname=~"Actorjobs.+", severity="page", alertstate="firing"}
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.queue }} has {{ $value }} ready messages and no consumers"
          action: Start a worker for the queue, or run `actorjobs doctor` to see why its workers are not consuming.
      - alert: ActorjobsRabbitmqBacklogGrowing
        expr: >-
          actorjobs:rabbitmq_messages_ready:max > 1000 and deriv(actorjobs:rabbitmq_messages_ready:max[10m]) > 0
          unless on () ALERTS{alertname=~"Actorjobs.+", severity="page", alertstate="firing"}
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: The backlog of {{ $labels.queue }} has been growing for 15 minutes
          action: Run `actorjobs queues scale`, or add workers. Check whether the jobs have become slower.
      - alert: ActorjobsRabbitmqRejectedMessages
        expr: max by (job, vhost, queue) (rabbitmq_detailed_queue_messages{queue=~"aj[.]v2:[^:]+:rejected"}) > 0
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.queue }} holds {{ $value }} messages that could not become runs"
          action: Read the actorjobs-rejection-reason header of each message, then republish or delete it.
      - alert: ActorjobsRabbitmqAlarm
        expr: actorjobs:rabbitmq_alarm
        for: 1m
        labels: { severity: page }
        annotations:
          summary: A RabbitMQ node is low on memory or disk space
          action: Free memory or disk space on the node. Until then, workers poll, and producers cannot dispatch.
