# promtool test rules rabbitmq-rules_test.yaml
rule_files: [rabbitmq-rules.yaml]
evaluation_interval: 1m

tests:
  - name: ready messages raise a ticket only in a work queue that has no consumers on any node
    interval: 1m
    input_series:
      - { series: 'rabbitmq_detailed_queue_messages_ready{vhost="v", queue="aj.v2:default:q.mail"}', values: 7x20 }
      - { series: 'rabbitmq_detailed_queue_consumers{vhost="v", queue="aj.v2:default:q.mail"}', values: 2x5 0x15 }
      - { series: 'rabbitmq_detailed_queue_messages_ready{vhost="v", queue="aj.v2:default:q.busy"}', values: 900x20 }
      - { series: 'rabbitmq_detailed_queue_consumers{vhost="v", queue="aj.v2:default:q.busy", instance="a"}', values: 3x20 }
      - { series: 'rabbitmq_detailed_queue_consumers{vhost="v", queue="aj.v2:default:q.busy", instance="b"}', values: 0x20 }
      - { series: 'rabbitmq_detailed_queue_messages_ready{vhost="v", queue="aj.v2:default:q.empty"}', values: 0x20 }
      - { series: 'rabbitmq_detailed_queue_messages_ready{vhost="v", queue="aj.v2:default:delay.19.14h34m"}', values: 5x20 }
      - { series: 'rabbitmq_detailed_queue_messages_ready{vhost="v", queue="celery"}', values: 5x20 }
    alert_rule_test:
      - { eval_time: 9m, alertname: ActorjobsRabbitmqNoConsumers, exp_alerts: [] }
      - eval_time: 22m
        alertname: ActorjobsRabbitmqNoConsumers
        exp_alerts:
          - exp_labels: { severity: ticket, vhost: v, queue: "aj.v2:default:q.mail" }
            exp_annotations:
              summary: "aj.v2:default:q.mail has 7 ready messages and no consumers"
              action: Start a worker for the queue, or run `actorjobs doctor` to see why its workers are not consuming.

  - name: a large backlog raises an alert if it keeps growing, but not if it shrinks after a burst
    interval: 1m
    input_series:
      - { series: 'rabbitmq_detailed_queue_messages_ready{vhost="v", queue="aj.v2:default:q.mail"}', values: 0+200x40 }
      - { series: 'rabbitmq_detailed_queue_messages_ready{vhost="v", queue="aj.v2:default:q.burst"}', values: 0x9 50000-500x30 }
      - { series: 'rabbitmq_detailed_queue_messages_ready{vhost="v", queue="aj.v2:default:q.small"}', values: 0+5x40 }
    alert_rule_test:
      - { eval_time: 15m, alertname: ActorjobsRabbitmqBacklogGrowing, exp_alerts: [] }
      - eval_time: 30m
        alertname: ActorjobsRabbitmqBacklogGrowing
        exp_alerts:
          - exp_labels: { severity: ticket, vhost: v, queue: "aj.v2:default:q.mail" }
            exp_annotations:
              summary: "The backlog of aj.v2:default:q.mail has been growing for 15 minutes"
              action: Run `actorjobs queues scale`, or add workers. Check whether the jobs have become slower.

  - name: rejected messages raise an alert until they are removed
    interval: 1m
    input_series:
      - { series: 'rabbitmq_detailed_queue_messages{vhost="v", queue="aj.v2:default:rejected"}', values: 0x4 3x4 0x5 }
      - { series: 'rabbitmq_detailed_queue_messages{vhost="v", queue="aj.v2:default:q.rejected"}', values: 9x15 }
    alert_rule_test:
      - { eval_time: 2m, alertname: ActorjobsRabbitmqRejectedMessages, exp_alerts: [] }
      - eval_time: 7m
        alertname: ActorjobsRabbitmqRejectedMessages
        exp_alerts:
          - exp_labels: { severity: ticket, vhost: v, queue: "aj.v2:default:rejected" }
            exp_annotations:
              summary: "aj.v2:default:rejected holds 3 messages that could not become runs"
              action: Read the actorjobs-rejection-reason header of each message, then republish or delete it.
      - { eval_time: 12m, alertname: ActorjobsRabbitmqRejectedMessages, exp_alerts: [] }

  - name: a memory alarm and a disk alarm page once
    interval: 1m
    input_series:
      - { series: 'rabbitmq_alarms_memory_used_watermark{instance="a"}', values: 0x5 1x10 }
      - { series: 'rabbitmq_alarms_free_disk_space_watermark{instance="a"}', values: 0x15 }
      - { series: 'rabbitmq_alarms_memory_used_watermark{instance="b"}', values: 0x15 }
      - { series: 'rabbitmq_alarms_free_disk_space_watermark{instance="b"}', values: 0x5 1x10 }
    alert_rule_test:
      - { eval_time: 5m, alertname: ActorjobsRabbitmqAlarm, exp_alerts: [] }
      - eval_time: 10m
        alertname: ActorjobsRabbitmqAlarm
        exp_alerts:
          - exp_labels: { severity: page }
            exp_annotations:
              summary: A RabbitMQ node is low on memory or disk space
              action: Free memory or disk space on the node. Until then, workers poll, and producers cannot dispatch.
