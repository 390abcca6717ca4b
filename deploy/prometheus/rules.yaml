# Alerting rules for the metrics in docs/production/metrics.md. To test them: promtool test rules rules_test.yaml
#
# One worker reports queue_depth and queue_oldest_age for the whole fleet, so aggregate them with max, never sum.
# The bound of the 10-second bucket is 10.0 in a scrape and 10 over OTLP, so the rules match both.
# A process is identified by instance, or by service_instance_id in OTLP receivers such as VictoriaMetrics.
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
          1 - sum by (actorjobs_queue_name) (rate(actorjobs_queue_wait_duration_seconds_bucket{le=~"10(.0)?"}[5m]))
            / sum by (actorjobs_queue_name) (rate(actorjobs_queue_wait_duration_seconds_count[5m]))
      - record: actorjobs:queue_wait:over_10s_30m
        expr: >-
          1 - sum by (actorjobs_queue_name) (rate(actorjobs_queue_wait_duration_seconds_bucket{le=~"10(.0)?"}[30m]))
            / sum by (actorjobs_queue_name) (rate(actorjobs_queue_wait_duration_seconds_count[30m]))
      - record: actorjobs:queue_wait:over_10s_1h
        expr: >-
          1 - sum by (actorjobs_queue_name) (rate(actorjobs_queue_wait_duration_seconds_bucket{le=~"10(.0)?"}[1h]))
            / sum by (actorjobs_queue_name) (rate(actorjobs_queue_wait_duration_seconds_count[1h]))
      - record: actorjobs:queue_wait:over_10s_6h
        expr: >-
          1 - sum by (actorjobs_queue_name) (rate(actorjobs_queue_wait_duration_seconds_bucket{le=~"10(.0)?"}[6h]))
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
          summary: The oldest run in queue {{ $labels.actorjobs_queue_name }} has been due for {{ $value | humanizeDuration }}
          action: >-
            Run `actorjobs runs explain` and `actorjobs doctor`. The queue may be paused, have no worker, or have too
            few slots for its load.
      # The SLO is that 99% of runs start within 10 s of being due, over 30 days. Each alert uses two windows, so that
      # it resolves soon after the problem does (https://sre.google/workbook/alerting-on-slos/).
      - alert: ActorjobsQueueLatencyFastBurn
        expr: actorjobs:queue_wait:over_10s_5m > 14.4 * 0.01 and actorjobs:queue_wait:over_10s_1h > 14.4 * 0.01
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "{{ $value | humanizePercentage }} of runs in queue {{ $labels.actorjobs_queue_name }} wait longer than 10 s"
          action: Add workers, or pause the producer. At this rate, the monthly error budget runs out in two days.
      - alert: ActorjobsQueueLatencySlowBurn
        expr: actorjobs:queue_wait:over_10s_30m > 6 * 0.01 and actorjobs:queue_wait:over_10s_6h > 6 * 0.01
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $value | humanizePercentage }} of runs in queue {{ $labels.actorjobs_queue_name }} wait longer than 10 s"
          action: Give the queue more slots. At this rate, the monthly error budget runs out in five days.
      - alert: ActorjobsSlotsExhausted
        expr: actorjobs:slots_busy:ratio > 0.95
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: Over 95% of the slots of queue {{ $labels.actorjobs_queue_name }} have been busy for 15 minutes
          action: Run `actorjobs queues scale`, or add workers. Check whether the jobs have become slower.
      - alert: ActorjobsScheduleOverdue
        expr: max (actorjobs_schedule_overdue_seconds) > 60
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: A schedule is overdue by {{ $value | humanizeDuration }}
          action: Run `actorjobs doctor` to find the schedule. Start a worker for its app, or pause the schedule if it is obsolete.
      - alert: ActorjobsRetentionOverdue
        expr: max (actorjobs_retention_overdue_seconds) > 3600
        for: 30m
        labels: { severity: ticket }
        annotations:
          summary: The deletion of old runs is overdue by {{ $value | humanizeDuration }}
          action: The database grows until retention catches up. Run `actorjobs doctor`, and check the oldest worker's log.
      # increase() ignores the first sample of a series, which is above 0 if a run fails before the first scrape. The
      # alerts on single events therefore count the full value of a series that had no samples in the preceding hour.
      - alert: ActorjobsDeadLetters
        expr: >-
          sum by (actorjobs_queue_name, actorjobs_job_name) (
            (max_over_time(actorjobs_dead_letters_total[15m])
              unless last_over_time(actorjobs_dead_letters_total[1h] offset 15m))
            or increase(actorjobs_dead_letters_total[15m])) > 0
        labels: { severity: ticket }
        annotations:
          summary: Runs of {{ $labels.actorjobs_job_name }} were dead-lettered
          action: List them with `actorjobs runs list --state dead_lettered`. Fix the cause, then run `actorjobs runs retry`.
      - alert: ActorjobsHighDeadLetterRate
        expr: >-
          sum by (actorjobs_job_name) (actorjobs:runs:rate5m{actorjobs_run_state="dead_lettered"})
            / sum by (actorjobs_job_name) (actorjobs:runs:rate5m) > 0.1
          and sum by (actorjobs_job_name) (actorjobs:runs:rate5m) * 300 >= 20
        for: 10m
        labels: { severity: page }
        annotations:
          summary: "{{ $value | humanizePercentage }} of {{ $labels.actorjobs_job_name }} runs are being dead-lettered"
          action: A service that the job depends on is probably down. Pause the queue until it recovers.
      - alert: ActorjobsLeasesLost
        expr: >-
          sum by (actorjobs_queue_name, actorjobs_job_name) (
            (max_over_time(actorjobs_leases_lost_total[15m])
              unless last_over_time(actorjobs_leases_lost_total[1h] offset 15m))
            or increase(actorjobs_leases_lost_total[15m])) > 0
        labels: { severity: ticket }
        annotations:
          summary: Workers died while running {{ $labels.actorjobs_job_name }}
          action: Check for workers that ran out of memory, and for hosts that went down.
      - alert: ActorjobsStaleSettles
        expr: >-
          sum (
            (max_over_time(actorjobs_settles_stale_total[15m])
              unless last_over_time(actorjobs_settles_stale_total[1h] offset 15m))
            or increase(actorjobs_settles_stale_total[15m])) > 0
        labels: { severity: ticket }
        annotations:
          summary: Attempts finished after another worker had taken over their runs
          action: The work was done twice. Check for stalled workers and for an unresponsive store.
      - alert: ActorjobsLoopBlocked
        expr: >-
          histogram_quantile(0.99,
            sum by (instance, service_instance_id, le) (rate(actorjobs_worker_loop_lag_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: The event loop of {{ or $labels.instance $labels.service_instance_id }} lags by more than 0.5 s
          action: The worker's log identifies the blocking run. Make the handler a `def` function, or set isolation="process".
      - alert: ActorjobsBrokerBlocked
        expr: max by (instance, service_instance_id) (actorjobs_broker_blocked) > 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: RabbitMQ is low on memory or disk space and is blocking {{ or $labels.instance $labels.service_instance_id }}
          action: Free memory or disk space on the broker. Until then, workers find new runs by polling.
      - alert: ActorjobsBrokerDisconnected
        expr: min by (instance, service_instance_id) (actorjobs_broker_connected) < 1
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "{{ or $labels.instance $labels.service_instance_id }} has no connection to RabbitMQ"
          action: Check that the broker is up, and run `actorjobs doctor`. Until it recovers, workers find new runs by polling.
      # A broker policy affects no run, and may be impossible to remove.
      - alert: ActorjobsComponentFailing
        expr: >-
          max by (instance, service_instance_id, actorjobs_worker_component) (
            actorjobs_worker_errors{actorjobs_worker_component!~"broker policy.*"}) > 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.actorjobs_worker_component }} keeps failing in {{ or $labels.instance $labels.service_instance_id }}"
          action: Check the worker's log and run `actorjobs doctor`. The component recovers once the cause is fixed.
      - alert: ActorjobsMetricsAbsent
        expr: count (actorjobs_worker_slots_limit) > 0 unless count (actorjobs_queue_depth) > 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: Workers are running, but none reports the queue depth
          action: The query that counts runs is failing or timing out. Check the workers' logs.
      - alert: ActorjobsNoWorkers
        expr: absent(actorjobs_worker_slots_limit)
        for: 5m
        labels: { severity: page }
        annotations:
          summary: No worker is reporting metrics
          action: >-
            Check that the workers are running and that Prometheus can reach them. Workers also report the queue
            metrics, so no other alert will fire.
      - alert: ActorjobsMetricsOverflow
        expr: count ({__name__=~"(actorjobs|messaging)_.+", otel_metric_overflow!=""}) > 0
        labels: { severity: ticket }
        annotations:
          summary: The number of jobs, queues or tenants exceeds the cardinality limit
          action: The excess is merged into one series. List fewer tenants in metric_tenants, and avoid dynamic job names.
