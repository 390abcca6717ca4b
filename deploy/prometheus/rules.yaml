# Alert rules for actorjobs, on the metrics of docs/production/metrics.md. Tested by rules_test.yaml: promtool test rules rules_test.yaml
#
# What one worker tells for all (queue_depth, queue_oldest_age) is looked at by max, never by sum.
groups:
  - name: actorjobs
    rules:
      - record: actorjobs:runs:rate5m
        expr: sum by (actorjobs_queue_name, actorjobs_job_name, actorjobs_run_state) (rate(actorjobs_runs_total[5m]))
      - record: actorjobs:queue_wait:p95_5m
        expr: >-
          histogram_quantile(0.95,
            sum by (actorjobs_queue_name, le) (rate(actorjobs_queue_wait_duration_seconds_bucket[5m])))
      - record: actorjobs:queue_wait:over_10s_5m
        expr: >-
          1 - sum by (actorjobs_queue_name) (rate(actorjobs_queue_wait_duration_seconds_bucket{le="10.0"}[5m]))
            / sum by (actorjobs_queue_name) (rate(actorjobs_queue_wait_duration_seconds_count[5m]))
      - record: actorjobs:queue_wait:over_10s_30m
        expr: >-
          1 - sum by (actorjobs_queue_name) (rate(actorjobs_queue_wait_duration_seconds_bucket{le="10.0"}[30m]))
            / sum by (actorjobs_queue_name) (rate(actorjobs_queue_wait_duration_seconds_count[30m]))
      - record: actorjobs:queue_wait:over_10s_1h
        expr: >-
          1 - sum by (actorjobs_queue_name) (rate(actorjobs_queue_wait_duration_seconds_bucket{le="10.0"}[1h]))
            / sum by (actorjobs_queue_name) (rate(actorjobs_queue_wait_duration_seconds_count[1h]))
      - record: actorjobs:queue_wait:over_10s_6h
        expr: >-
          1 - sum by (actorjobs_queue_name) (rate(actorjobs_queue_wait_duration_seconds_bucket{le="10.0"}[6h]))
            / sum by (actorjobs_queue_name) (rate(actorjobs_queue_wait_duration_seconds_count[6h]))
      - record: actorjobs:slots_busy:ratio
        expr: >-
          sum by (actorjobs_queue_name) (actorjobs_worker_slots{actorjobs_slot_state="busy"})
            / sum by (actorjobs_queue_name) (actorjobs_worker_slots_limit)

      - alert: ActorjobsQueueStuck
        expr: max by (actorjobs_queue_name) (actorjobs_queue_oldest_age_seconds) > 300
        for: 5m
        labels: { severity: page }
        annotations:
          summary: Runs of queue {{ $labels.actorjobs_queue_name }} have been due for {{ $value | humanizeDuration }}
          action: >-
            Ask why with `actorjobs runs explain` and `actorjobs doctor`: the queue may be paused, no worker may serve it, or
            there are too few places for what comes in.
      # The goal: in thirty days 99 of 100 runs begin within 10 s of being due. Two windows each, so that an alert ends soon
      # after its cause (https://sre.google/workbook/alerting-on-slos/).
      - alert: ActorjobsQueueLatencyFastBurn
        expr: actorjobs:queue_wait:over_10s_5m > 14.4 * 0.01 and actorjobs:queue_wait:over_10s_1h > 14.4 * 0.01
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the runs of queue {{ $labels.actorjobs_queue_name }} wait for more than 10 s"
          action: Start more workers, or pause what fills the queue. At this rate a month's share of late runs is used up in two days.
      - alert: ActorjobsQueueLatencySlowBurn
        expr: actorjobs:queue_wait:over_10s_30m > 6 * 0.01 and actorjobs:queue_wait:over_10s_6h > 6 * 0.01
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the runs of queue {{ $labels.actorjobs_queue_name }} wait for more than 10 s"
          action: The queue needs more places than it has. At this rate a month's share of late runs is used up in five days.
      - alert: ActorjobsSlotsExhausted
        expr: actorjobs:slots_busy:ratio > 0.95
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: All places of queue {{ $labels.actorjobs_queue_name }} have been in use for a quarter of an hour
          action: Scale with `actorjobs queues scale`, or start more workers; see whether the jobs have become slower.
      - alert: ActorjobsScheduleOverdue
        expr: max (actorjobs_schedule_overdue_seconds) > 60
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: A schedule is overdue by {{ $value | humanizeDuration }}
          action: Run `actorjobs doctor` to find the schedule. Start a worker of its application, or pause it if it is obsolete.
      - alert: ActorjobsDeadLetters
        expr: sum by (actorjobs_queue_name, actorjobs_job_name) (increase(actorjobs_dead_letters_total[15m])) > 0
        labels: { severity: ticket }
        annotations:
          summary: Runs of {{ $labels.actorjobs_job_name }} were given up
          action: See them with `actorjobs runs list --state dead_lettered`; mend the cause, then `actorjobs runs retry`.
      - alert: ActorjobsHighDeadLetterRate
        expr: >-
          sum by (actorjobs_job_name) (actorjobs:runs:rate5m{actorjobs_run_state="dead_lettered"})
            / sum by (actorjobs_job_name) (actorjobs:runs:rate5m) > 0.1
          and sum by (actorjobs_job_name) (actorjobs:runs:rate5m) * 300 >= 20
        for: 10m
        labels: { severity: page }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the runs of {{ $labels.actorjobs_job_name }} are given up"
          action: Something that the job depends on is down. Pause its queue until it is back.
      - alert: ActorjobsLeasesLost
        expr: sum by (actorjobs_queue_name, actorjobs_job_name) (increase(actorjobs_leases_lost_total[15m])) > 0
        labels: { severity: ticket }
        annotations:
          summary: Workers died over runs of {{ $labels.actorjobs_job_name }}
          action: Look for workers that were killed for want of memory, or whose host is gone.
      - alert: ActorjobsStaleSettles
        expr: sum (increase(actorjobs_settles_stale_total[15m])) > 0
        labels: { severity: ticket }
        annotations:
          summary: Outcomes came after somebody else had taken the run over
          action: The work was done twice. Look for workers that stood still, and for a store that did not answer.
      - alert: ActorjobsLoopBlocked
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(actorjobs_worker_loop_lag_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: The event loop of {{ $labels.instance }} calls half a second late
          action: Its log names the run that blocks it. Make the job a plain function, or isolation="process".
      - alert: ActorjobsBrokerBlocked
        expr: max by (instance) (actorjobs_broker_blocked) > 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: RabbitMQ takes nothing from {{ $labels.instance }}, for want of memory or disk
          action: Free memory or disk there. Runs go on; workers find new ones by polling.
      - alert: ActorjobsBrokerDisconnected
        expr: min by (instance) (actorjobs_broker_connected) < 1
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} has no connection to RabbitMQ"
          action: See whether the broker is up, and what `actorjobs doctor` says. Runs go on; workers poll.
      - alert: ActorjobsUnexpectedMessages
        expr: sum (increase(actorjobs_broker_notifications_total{actorjobs_notification_outcome="foreign"}[15m])) > 0
        labels: { severity: ticket }
        annotations:
          summary: Messages that are not ours were ignored
          action: Another program publishes into the queues of actorjobs. Give actorjobs a virtual host of its own.
      - alert: ActorjobsComponentFailing
        expr: max by (instance, actorjobs_worker_component) (actorjobs_worker_errors) > 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.actorjobs_worker_component }} keeps failing in {{ $labels.instance }}"
          action: The worker's log and `actorjobs doctor` say why. It continues by itself when the cause is gone.
      - alert: ActorjobsMetricsAbsent
        expr: count (actorjobs_worker_slots_limit) > 0 unless count (actorjobs_queue_depth) > 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: Workers run, but none tells what waits in the store
          action: Counting fails or takes too long. The workers' logs say why.
      - alert: ActorjobsNoWorkers
        expr: absent(actorjobs_worker_slots_limit)
        for: 5m
        labels: { severity: page }
        annotations:
          summary: No worker can be asked
          action: >-
            See whether the workers run and Prometheus reaches them. Without them nothing tells what waits either, so that no other
            alert will.
      - alert: ActorjobsMetricsOverflow
        expr: count ({__name__=~"(actorjobs|messaging)_.+", otel_metric_overflow!=""}) > 0
        labels: { severity: ticket }
        annotations:
          summary: There are more jobs, queues or tenants than metrics have room for
          action: What comes on top is counted together. Name fewer in metric_tenants, and dispatch no jobs under made-up names.
