# promtool test rules rules_test.yaml
# These tests cover thresholds and rare cases. The incidents are in tests/telemetry/metrics/test_incidents.py.
rule_files: [rabbitmq-rules.yaml, rules.yaml]
evaluation_interval: 1m

tests:
  - name: a schedule that stays overdue for 5 minutes raises an alert
    interval: 1m
    input_series:
      - series: actorjobs_schedule_overdue_seconds{instance="a"}
        values: 0+60x30
    alert_rule_test:
      - { eval_time: 6m, alertname: ActorjobsScheduleOverdue, exp_alerts: [] }
      - eval_time: 7m
        alertname: ActorjobsScheduleOverdue
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: A schedule is overdue by 7m 0s
              action: Run `actorjobs doctor` to find the schedule. Start a worker for its app, or pause the schedule if it is obsolete.

  - name: slots that stay busy for 15 minutes raise an alert
    interval: 1m
    input_series:
      - series: actorjobs_worker_slots{actorjobs_queue_name="emails", actorjobs_slot_state="busy", instance="a"}
        values: 10x30
      - series: actorjobs_worker_slots{actorjobs_queue_name="emails", actorjobs_slot_state="settling", instance="a"}
        values: 10x30
      - series: actorjobs_worker_slots{actorjobs_queue_name="emails", actorjobs_slot_state="busy", instance="b"}
        values: 10x20 0x10
      - series: actorjobs_worker_slots_limit{actorjobs_queue_name="emails", instance="a"}
        values: 10x30
      - series: actorjobs_worker_slots_limit{actorjobs_queue_name="emails", instance="b"}
        values: 10x30
    promql_expr_test:
      - expr: actorjobs:slots_busy:ratio
        eval_time: 5m
        exp_samples: [{ labels: 'actorjobs:slots_busy:ratio{actorjobs_queue_name="emails"}', value: 1 }]
    alert_rule_test:
      - { eval_time: 14m, alertname: ActorjobsSlotsExhausted, exp_alerts: [] }
      - eval_time: 16m
        alertname: ActorjobsSlotsExhausted
        exp_alerts:
          - exp_labels: { severity: ticket, actorjobs_queue_name: emails }
            exp_annotations:
              summary: Queue emails has been saturated for 15 minutes
              action: Run `actorjobs queues scale`, or add workers. Check whether the jobs have become slower.
      - { eval_time: 25m, alertname: ActorjobsSlotsExhausted, exp_alerts: [] }

  - name: the first dead letter raises an alert because the counter starts at 0, and the alert later resolves
    interval: 1m
    input_series:
      - series: actorjobs_dead_letters_total{actorjobs_queue_name="emails", actorjobs_job_name="mail:welcome", instance="a"}
        values: 0x5 1x40
    alert_rule_test:
      - { eval_time: 5m, alertname: ActorjobsDeadLetters, exp_alerts: [] }
      - eval_time: 7m
        alertname: ActorjobsDeadLetters
        exp_alerts:
          - exp_labels: { severity: ticket, actorjobs_queue_name: emails, actorjobs_job_name: "mail:welcome" }
            exp_annotations:
              summary: Runs of mail:welcome were dead-lettered
              action: Find the cause with `actorjobs errors list`. Fix it, then run `actorjobs errors retry GROUP`.
      - { eval_time: 40m, alertname: ActorjobsDeadLetters, exp_alerts: [] }

  - name: a job that dead-letters 20% of its runs raises an alert, however many duplicates are merged
    interval: 1m
    input_series:
      - series: actorjobs_runs_total{actorjobs_queue_name="emails", actorjobs_job_name="mail:welcome", actorjobs_run_state="succeeded"}
        values: 0+80x30
      - series: actorjobs_runs_total{actorjobs_queue_name="emails", actorjobs_job_name="mail:welcome", actorjobs_run_state="dead_lettered"}
        values: 0+20x30
      - series: actorjobs_runs_total{actorjobs_queue_name="emails", actorjobs_job_name="mail:idle", actorjobs_run_state="dead_lettered"}
        values: 0x30
      - series: actorjobs_runs_total{actorjobs_queue_name="emails", actorjobs_job_name="mail:seldom", actorjobs_run_state="dead_lettered"}
        values: 0+3x30
      - series: actorjobs_runs_total{actorjobs_queue_name="emails", actorjobs_job_name="mail:welcome", actorjobs_run_state="canceled"}
        values: 0+900x30
      - series: actorjobs_runs_total{actorjobs_queue_name="emails", actorjobs_job_name="mail:seldom", actorjobs_run_state="canceled"}
        values: 0+9x30
    promql_expr_test:
      - expr: round(actorjobs:runs:rate5m{actorjobs_run_state="succeeded"} * 60)
        eval_time: 10m
        exp_samples:
          - labels: '{actorjobs_queue_name="emails", actorjobs_job_name="mail:welcome", actorjobs_run_state="succeeded"}'
            value: 80
    alert_rule_test:
      - { eval_time: 9m, alertname: ActorjobsHighDeadLetterRate, exp_alerts: [] }
      - eval_time: 20m
        alertname: ActorjobsHighDeadLetterRate
        exp_alerts:
          - exp_labels: { severity: ticket, actorjobs_job_name: "mail:welcome" }
            exp_annotations:
              summary: 20% of mail:welcome runs are being dead-lettered
              action: A service that the job depends on is probably down. Pause the queue until it recovers.

  - name: the p95 wait time is within the bounds of its bucket
    interval: 1m
    input_series:
      - series: actorjobs_queue_wait_duration_seconds_bucket{actorjobs_queue_name="emails", le="1.0"}
        values: 0+90x10
      - series: actorjobs_queue_wait_duration_seconds_bucket{actorjobs_queue_name="emails", le="2.5"}
        values: 0+100x10
      - series: actorjobs_queue_wait_duration_seconds_bucket{actorjobs_queue_name="emails", le="+Inf"}
        values: 0+100x10
    promql_expr_test:
      - expr: round(actorjobs:queue_wait:p95_5m, 0.25)
        eval_time: 10m
        exp_samples: [{ labels: '{actorjobs_queue_name="emails"}', value: 1.75 }]

  - name: lost leases and stale settles raise alerts
    interval: 1m
    input_series:
      - series: actorjobs_leases_lost_total{actorjobs_queue_name="emails", actorjobs_job_name="mail:welcome", instance="a"}
        values: 0x5 3x40
      - series: actorjobs_settles_stale_total{actorjobs_queue_name="emails", actorjobs_job_name="mail:welcome", instance="b"}
        values: 0x5 1x40
    alert_rule_test:
      - { eval_time: 5m, alertname: ActorjobsLeasesLost, exp_alerts: [] }
      - { eval_time: 5m, alertname: ActorjobsStaleSettles, exp_alerts: [] }
      - eval_time: 7m
        alertname: ActorjobsLeasesLost
        exp_alerts:
          - exp_labels: { severity: ticket, actorjobs_queue_name: emails, actorjobs_job_name: "mail:welcome" }
            exp_annotations:
              summary: Workers died while running mail:welcome
              action: Check for workers that ran out of memory, and for hosts that went down.
      - eval_time: 7m
        alertname: ActorjobsStaleSettles
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: Attempts finished after another worker had taken over their runs
              action: The work was done twice. Check for stalled workers and for an unresponsive store.

  - name: counters whose first sample is above 0 raise alerts, which later resolve
    interval: 1m
    input_series:
      - { series: 'actorjobs_dead_letters_total{instance="a"}', values: _x5 500x40 }
      - { series: 'actorjobs_leases_lost_total{instance="a"}', values: _x5 500x40 }
      - { series: 'actorjobs_settles_stale_total{instance="a"}', values: _x5 500x40 }
    promql_expr_test:
      - expr: count(ALERTS{alertname=~"Actorjobs(DeadLetters|LeasesLost|StaleSettles)"})
        eval_time: 5m
        exp_samples: [{ labels: "{}", value: 3 }]
      - expr: count(ALERTS{alertname=~"Actorjobs(DeadLetters|LeasesLost|StaleSettles)"})
        eval_time: 21m
        exp_samples: []

  - name: a worker that exits after one sample raises alerts for the whole window
    interval: 1m
    input_series:
      - { series: 'actorjobs_dead_letters_total{instance="a"}', values: _x5 1 stale }
      - { series: 'actorjobs_leases_lost_total{instance="a"}', values: _x5 1 stale }
      - { series: 'actorjobs_settles_stale_total{instance="a"}', values: _x5 1 stale }
    promql_expr_test:
      - expr: count(ALERTS{alertname=~"Actorjobs(DeadLetters|LeasesLost|StaleSettles)"})
        eval_time: 19m
        exp_samples: [{ labels: "{}", value: 3 }]

  - name: an increase in an old series raises alerts
    interval: 1m
    input_series:
      - { series: 'actorjobs_dead_letters_total{instance="a"}', values: 7x30 8x10 }
      - { series: 'actorjobs_leases_lost_total{instance="a"}', values: 7x30 8x10 }
      - { series: 'actorjobs_settles_stale_total{instance="a"}', values: 7x30 8x10 }
    promql_expr_test:
      - expr: count(ALERTS{alertname=~"Actorjobs(DeadLetters|LeasesLost|StaleSettles)"})
        eval_time: 30m
        exp_samples: []
      - expr: count(ALERTS{alertname=~"Actorjobs(DeadLetters|LeasesLost|StaleSettles)"})
        eval_time: 32m
        exp_samples: [{ labels: "{}", value: 3 }]

  - name: a gap in the samples does not raise alerts for old events
    interval: 1m
    input_series:
      - { series: 'actorjobs_dead_letters_total{instance="a"}', values: 7x30 stale _x30 7x40 }
      - { series: 'actorjobs_leases_lost_total{instance="a"}', values: 7x30 stale _x30 7x40 }
      - { series: 'actorjobs_settles_stale_total{instance="a"}', values: 7x30 stale _x30 7x40 }
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname=~"Actorjobs(DeadLetters|LeasesLost|StaleSettles)"}[80m])
        eval_time: 100m
        exp_samples: []

  - name: only the blocked event loop raises an alert
    interval: 1m
    input_series:
      - { series: 'actorjobs_worker_loop_lag_seconds_bucket{instance="a", le="0.5"}', values: 0+50x30 }
      - { series: 'actorjobs_worker_loop_lag_seconds_bucket{instance="a", le="1.0"}', values: 0+60x30 }
      - { series: 'actorjobs_worker_loop_lag_seconds_bucket{instance="a", le="+Inf"}', values: 0+60x30 }
      - { series: 'actorjobs_worker_loop_lag_seconds_bucket{instance="b", le="0.005"}', values: 0+60x30 }
      - { series: 'actorjobs_worker_loop_lag_seconds_bucket{instance="b", le="+Inf"}', values: 0+60x30 }
    alert_rule_test:
      - { eval_time: 9m, alertname: ActorjobsLoopBlocked, exp_alerts: [] }
      - eval_time: 20m
        alertname: ActorjobsLoopBlocked
        exp_alerts:
          - exp_labels: { severity: ticket, instance: a }
            exp_annotations:
              summary: The event loop of a lags by more than 0.5 s
              action: The worker's log identifies the blocking run. Make the handler a `def` function, or set isolation="process".

  - name: a missing queue depth raises an alert
    interval: 1m
    input_series:
      - { series: 'actorjobs_worker_slots_limit{actorjobs_queue_name="emails", instance="a"}', values: 10x30 }
      - { series: 'actorjobs_queue_depth{actorjobs_queue_name="emails", actorjobs_queue_state="ready"}', values: 0x5 _x25 }
    alert_rule_test:
      - { eval_time: 5m, alertname: ActorjobsMetricsAbsent, exp_alerts: [] }
      - eval_time: 25m
        alertname: ActorjobsMetricsAbsent
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: Workers are running, but none reports the queue depth
              action: Give all workers of a namespace the same job label. Check their logs for a failing backlog query.

  - name: many late runs trigger the fast burn alert
    interval: 1m
    input_series:
      - { series: 'actorjobs_queue_wait_duration_seconds_bucket{actorjobs_queue_name="emails", le="10.0"}', values: 0+80x90 }
      - { series: 'actorjobs_queue_wait_duration_seconds_count{actorjobs_queue_name="emails"}', values: 0+100x90 }
      - { series: 'actorjobs_queue_wait_duration_seconds_bucket{actorjobs_queue_name="reports", le="10.0"}', values: 0+99x90 }
      - { series: 'actorjobs_queue_wait_duration_seconds_count{actorjobs_queue_name="reports"}', values: 0+100x90 }
    alert_rule_test:
      - { eval_time: 1m, alertname: ActorjobsQueueLatencyFastBurn, exp_alerts: [] }
      - eval_time: 75m
        alertname: ActorjobsQueueLatencyFastBurn
        exp_alerts:
          - exp_labels: { severity: ticket, actorjobs_queue_name: emails }
            exp_annotations:
              summary: 20% of runs in queue emails wait longer than 10 s
              action: Add workers, or pause the producer. At this rate, the monthly error budget runs out in two days.

  - name: a steady share of late runs triggers the slow burn alert, which later resolves
    interval: 5m
    input_series:
      - { series: 'actorjobs_queue_wait_duration_seconds_bucket{actorjobs_queue_name="emails", le="10.0"}', values: 0+90x96 9040+100x24 }
      - { series: 'actorjobs_queue_wait_duration_seconds_count{actorjobs_queue_name="emails"}', values: 0+100x96 9700+100x24 }
    alert_rule_test:
      - eval_time: 7h
        alertname: ActorjobsQueueLatencySlowBurn
        exp_alerts:
          - exp_labels: { severity: ticket, actorjobs_queue_name: emails }
            exp_annotations:
              summary: 10% of runs in queue emails wait longer than 10 s
              action: Give the queue more slots. At this rate, the monthly error budget runs out in five days.
      - { eval_time: 7h, alertname: ActorjobsQueueLatencyFastBurn, exp_alerts: [] }
      - { eval_time: 9h, alertname: ActorjobsQueueLatencySlowBurn, exp_alerts: [] }

  - name: the latency rules accept the bucket bound as an OTLP receiver writes it
    interval: 1m
    input_series:
      - { series: 'actorjobs_queue_wait_duration_seconds_bucket{actorjobs_queue_name="emails", le="10"}', values: 0+80x30 }
      - { series: 'actorjobs_queue_wait_duration_seconds_count{actorjobs_queue_name="emails"}', values: 0+100x30 }
    promql_expr_test:
      - expr: count(ALERTS{alertname=~"ActorjobsQueueLatency.+", alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: "{}", value: 2 }]

  - name: too many tenants raise an overflow alert
    interval: 1m
    input_series:
      - { series: 'actorjobs_runs_total{instance="a", otel_metric_overflow="true"}', values: _x5 1x10 }
    alert_rule_test:
      - { eval_time: 4m, alertname: ActorjobsMetricsOverflow, exp_alerts: [] }
      - eval_time: 7m
        alertname: ActorjobsMetricsOverflow
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: The number of jobs, queues or tenants exceeds the cardinality limit
              action: The excess is merged into one series. List fewer tenants in metric_tenants, and avoid dynamic job names.

  - name: retention that stays overdue raises an alert
    interval: 1m
    input_series:
      - { series: 'actorjobs_retention_overdue_seconds{instance="a"}', values: 7200x10 60x10 7200x40 }
    alert_rule_test:
      - { eval_time: 40m, alertname: ActorjobsRetentionOverdue, exp_alerts: [] }
      - eval_time: 55m
        alertname: ActorjobsRetentionOverdue
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: The deletion of old runs is overdue by 2h 0m 0s
              action: The database grows until retention catches up. Run `actorjobs doctor`, and check the oldest worker's log.

  - name: a blocked broker pages once, with or without RabbitMQ's own metrics
    interval: 1m
    input_series:
      - { series: 'actorjobs_worker_slots_limit{job="worker", instance="a"}', values: 10x20 }
      - { series: 'actorjobs_broker_blocked{job="worker", instance="a"}', values: 1x20 }
      - { series: 'actorjobs_broker_blocked{job="worker", instance="b"}', values: 1x20 }
      - { series: 'actorjobs_broker_blocked{job="web", instance="c"}', values: 1x20 }
      - { series: 'rabbitmq_alarms_memory_used_watermark{job="rabbitmq"}', values: _x10 1x10 }
    alert_rule_test:
      - eval_time: 9m
        alertname: ActorjobsBrokerBlocked
        exp_alerts:
          - exp_labels: { severity: page, job: worker }
            exp_annotations:
              summary: RabbitMQ is low on memory or disk space and is blocking publishers
              action: Free memory or disk space on the broker. Until then, workers find new runs by polling.
      - { eval_time: 15m, alertname: ActorjobsBrokerBlocked, exp_alerts: [] }

  - name: a worker that cannot consume does not count as a worker for published jobs
    interval: 1m
    input_series:
      - { series: 'actorjobs_queue_depth{actorjobs_queue_name="emails", actorjobs_queue_state="unrecorded"}', values: 3x60 }
      - { series: 'actorjobs_worker_slots_limit{actorjobs_queue_name="emails", instance="a"}', values: 10x60 }
      - { series: 'actorjobs_worker_slots_limit{actorjobs_queue_name="emails", instance="b"}', values: 10x60 }
      - { series: 'actorjobs_worker_errors{actorjobs_worker_component="queue emails", instance="a"}', values: 1x60 }
      - { series: 'actorjobs_worker_errors{actorjobs_worker_component="broker consume", instance="b"}', values: 0x15 1x45 }
      - { series: 'actorjobs_worker_errors{actorjobs_worker_component="broker consume", instance="a"}', values: 0x30 1x30 }
      - { series: 'actorjobs_worker_errors{actorjobs_worker_component="write probe", instance="a"}', values: 0x45 1x15 }
      - { series: 'actorjobs_worker_errors{actorjobs_worker_component="write probe", instance="b"}', values: 0x45 1x15 }
    promql_expr_test:
      - { expr: 'ALERTS{severity="page"}', eval_time: 15m, exp_samples: [] }
      - expr: count by (alertname) (ALERTS{severity="page"})
        eval_time: 30m
        exp_samples: [{ labels: '{alertname="ActorjobsQueueStuck"}', value: 1 }]
      - expr: count by (alertname) (ALERTS{severity="page"})
        eval_time: 45m
        exp_samples: [{ labels: '{alertname="ActorjobsBrokerDisconnected"}', value: 1 }]
      - expr: count by (alertname) (ALERTS)
        eval_time: 60m
        exp_samples: [{ labels: '{alertname="ActorjobsDatabaseUnreachable"}', value: 1 }]

  - name: a blocked connection raises no ticket beside the page
    interval: 1m
    input_series:
      - { series: 'actorjobs_worker_slots_limit{instance="a"}', values: 10x20 }
      - { series: 'actorjobs_broker_blocked{instance="a"}', values: 1x20 }
      - { series: 'actorjobs_worker_errors{actorjobs_worker_component="broker publish", instance="a"}', values: 1x20 }
    alert_rule_test:
      - { eval_time: 20m, alertname: ActorjobsComponentFailing, exp_alerts: [] }

  - name: workers that have never reported page once, without tickets for RabbitMQ's backlog
    interval: 1m
    input_series:
      - { series: 'rabbitmq_detailed_queue_messages_ready{queue="aj.v2:default:q.mail"}', values: 0+500x30 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS)
        eval_time: 30m
        exp_samples: [{ labels: '{alertname="ActorjobsNoWorkers"}', value: 1 }]

  - name: runs that wait beside free slots raise a ticket
    interval: 1m
    input_series:
      - { series: 'actorjobs_queue_oldest_age_seconds{actorjobs_queue_name="emails", actorjobs_wait_reason="queued"}', values: 0+60x20 }
      - { series: 'actorjobs_worker_slots{actorjobs_queue_name="emails", actorjobs_slot_state="busy"}', values: 1x20 }
      - { series: 'actorjobs_worker_slots_limit{actorjobs_queue_name="emails"}', values: 10x20 }
    alert_rule_test:
      - { eval_time: 10m, alertname: ActorjobsRunsNotClaimed, exp_alerts: [] }
      - eval_time: 20m
        alertname: ActorjobsRunsNotClaimed
        exp_alerts:
          - exp_labels: { severity: ticket, actorjobs_queue_name: emails }
            exp_annotations:
              summary: Runs in queue emails are waiting although it has free slots
              action: Run `actorjobs runs explain` and `actorjobs doctor`. A database session may hold locks on the runs.

  - name: a saturated queue with limited runs is stuck only once it stops finishing attempts
    interval: 1m
    input_series:
      - { series: 'actorjobs_queue_oldest_age_seconds{actorjobs_wait_reason="limited"}', values: 0+60x40 }
      - { series: 'actorjobs_worker_slots{actorjobs_slot_state="busy"}', values: 2x40 }
      - { series: actorjobs_worker_slots_limit, values: 2x40 }
      - { series: actorjobs_attempt_duration_seconds_count, values: 0+1x20 20x20 }
    promql_expr_test:
      - { expr: "actorjobs:queue_stuck", eval_time: 35m, exp_samples: [] }
      - { expr: "actorjobs:queue_stuck", eval_time: 40m, exp_samples: [{ labels: "actorjobs:queue_stuck", value: 1 }] }

  - name: pending settlements saturate a queue once they prevent claims
    interval: 1m
    input_series:
      - { series: 'actorjobs_queue_oldest_age_seconds{actorjobs_wait_reason="queued"}', values: 0+60x30 }
      - { series: 'actorjobs_worker_slots{actorjobs_slot_state="busy"}', values: 0x30 }
      - { series: 'actorjobs_worker_slots{actorjobs_slot_state="settling"}', values: 2x20 4x10 }
      - { series: actorjobs_worker_slots_limit, values: 2x30 }
    promql_expr_test:
      - { expr: "actorjobs:queue_stuck", eval_time: 20m, exp_samples: [] }
      - { expr: "actorjobs:queue_stuck", eval_time: 30m, exp_samples: [{ labels: "actorjobs:queue_stuck", value: 1 }] }

  # The remaining tests count the minutes for which each alert has fired, which also detects flapping.
  - name: workers that are blocked or crashing page once, until they recover
    interval: 1m
    input_series:
      - { series: 'actorjobs_worker_slots_limit{job="blocked"}', values: 1x200 }
      - { series: 'actorjobs_worker_slots{job="blocked", actorjobs_slot_state="busy"}', values: 0x10 1x169 0x20 }
      - { series: 'actorjobs_queue_oldest_age_seconds{job="blocked", actorjobs_wait_reason="queued"}', values: 0x10 0+60x169 0x20 }
      - { series: 'actorjobs_worker_loop_lag_seconds_count{job="blocked"}', values: 600+60x10 1200x169 1260+60x20 }
      # Each process completes some attempts and rescues the runs of its predecessor.
      - { series: 'actorjobs_worker_slots_limit{job="crashing"}', values: 1x200 }
      - series: actorjobs_worker_loop_lag_seconds_count{job="crashing"}
        values: &restarts 600+60x10 30 90 30 90 30 90 30 90 30 90 30 90 30 90 30 90 30 90 30+60x180
      - { series: 'actorjobs_attempt_duration_seconds_count{job="crashing", actorjobs_attempt_outcome="succeeded"}', values: 0+1x200 }
      - { series: 'actorjobs_leases_lost_total{job="crashing"}', values: 0x10 1x17 0x180 }
      - { series: 'actorjobs_worker_slots_limit{job="recycled"}', values: 1x200 }
      - { series: 'actorjobs_worker_loop_lag_seconds_count{job="recycled"}', values: *restarts }
      - { series: 'actorjobs_attempt_duration_seconds_count{job="recycled", actorjobs_attempt_outcome="succeeded"}', values: 0+1x200 }
      - { series: 'actorjobs_worker_slots_limit{job="one blocked", instance="a"}', values: 1x200 }
      - { series: 'actorjobs_worker_slots_limit{job="one blocked", instance="b"}', values: 1x200 }
      - { series: 'actorjobs_worker_loop_lag_seconds_count{job="one blocked", instance="a"}', values: 600x200 }
      - { series: 'actorjobs_worker_loop_lag_seconds_count{job="one blocked", instance="b"}', values: 600+60x200 }
      - { series: 'actorjobs_worker_slots_limit{job="restarted"}', values: 1x10 stale _x3 1x190 }
      - { series: 'actorjobs_worker_loop_lag_seconds_count{job="restarted"}', values: 600+60x10 stale _x3 1+60x190 }
    promql_expr_test:
      - expr: &paged_minutes count_over_time(ALERTS{alertstate="firing", severity="page"}[1d])
        eval_time: 200m
        exp_samples:
          - { labels: '{alertname="ActorjobsNoWorkers", alertstate="firing", severity="page", job="blocked"}', value: 163 }
          - { labels: '{alertname="ActorjobsNoWorkers", alertstate="firing", severity="page", job="crashing"}', value: 14 }
      - expr: &firing count by (job, alertname) (ALERTS{alertstate="firing", severity="page"})
        eval_time: 19m
        exp_samples:
          - { labels: '{alertname="ActorjobsNoWorkers", job="blocked"}', value: 1 }
          - { labels: '{alertname="ActorjobsNoWorkers", job="crashing"}', value: 1 }

  - name: slow crash loops page once, but a single crash and a poison run do not
    interval: 1m
    input_series:
      # Each worker lives for 3 minutes, and rescues one run.
      - { series: 'actorjobs_worker_slots_limit{job="crashing"}', values: 1x60 }
      - series: actorjobs_worker_loop_lag_seconds_count{job="crashing"}
        values: &slow_restarts 600+60x9 30+60x2 30+60x2 30+60x2 30+60x2 30+60x2 30+60x2 30+60x32
      - { series: 'actorjobs_leases_lost_total{job="crashing"}', values: &rescues 0x9 1x50 }
      - { series: 'actorjobs_worker_slots{job="crashing", actorjobs_slot_state="busy"}', values: 0x9 1x18 0x31 }
      - { series: 'actorjobs_queue_oldest_age_seconds{job="crashing", actorjobs_wait_reason="queued"}', values: 0x9 240+60x18 0x31 }
      - { series: 'actorjobs_worker_slots_limit{job="freezing"}', values: 1x60 }
      - series: actorjobs_worker_loop_lag_seconds_count{job="freezing"}
        values: 600+60x7 30 90 150x5 30 90 150x5 30 90 150x5 30+60x28
      - { series: 'actorjobs_worker_slots_limit{job="succeeding"}', values: 1x60 }
      - { series: 'actorjobs_worker_loop_lag_seconds_count{job="succeeding"}', values: *slow_restarts }
      - { series: 'actorjobs_leases_lost_total{job="succeeding"}', values: *rescues }
      - { series: 'actorjobs_attempt_duration_seconds_count{job="succeeding", actorjobs_attempt_outcome="succeeded"}', values: 0+1x60 }
      - { series: 'actorjobs_worker_slots_limit{job="redeployed"}', values: 1x60 }
      - { series: 'actorjobs_worker_loop_lag_seconds_count{job="redeployed"}', values: *slow_restarts }
      - { series: 'actorjobs_worker_slots_limit{job="one crash"}', values: 1x60 }
      - { series: 'actorjobs_worker_loop_lag_seconds_count{job="one crash"}', values: 600+60x9 30+60x50 }
      - { series: 'actorjobs_leases_lost_total{job="one crash"}', values: *rescues }
      - { series: 'actorjobs_worker_slots_limit{job="poison"}', values: 1x60 }
      - { series: 'actorjobs_worker_loop_lag_seconds_count{job="poison"}', values: 600+60x9 30 40 30+60x5 30+60x42 }
      - { series: 'actorjobs_leases_lost_total{job="poison"}', values: *rescues }
      - { series: 'actorjobs_worker_slots_limit{job="slow poison"}', values: 1x60 }
      - { series: 'actorjobs_worker_loop_lag_seconds_count{job="slow poison"}', values: 600+60x9 30+60x2 30+60x2 30+60x7 30+60x36 }
      - { series: 'actorjobs_leases_lost_total{job="slow poison"}', values: *rescues }
    promql_expr_test:
      - expr: *paged_minutes
        eval_time: 60m
        exp_samples:
          - { labels: '{alertname="ActorjobsNoWorkers", alertstate="firing", severity="page", job="crashing"}', value: 13 }
          - { labels: '{alertname="ActorjobsNoWorkers", alertstate="firing", severity="page", job="freezing"}', value: 16 }
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="ActorjobsNoWorkers", job="crashing"}', value: 1 }
          - { labels: '{alertname="ActorjobsNoWorkers", job="freezing"}', value: 1 }

  - name: failing dispatches page until one succeeds, however rare they are
    interval: 1m
    input_series:
      - { series: 'actorjobs_worker_slots_limit{job="workers"}', values: 1x200 }
      - { series: 'messaging_client_sent_messages_total{job="busy"}', values: 0+9x10 90x169 99+9x20 }
      - { series: 'messaging_client_sent_messages_total{job="busy", error_type="LockTimeout"}', values: _x11 9+9x169 1530x20 }
      # The process that recovers has another address, and each of its counters is first scraped at 1.
      - { series: 'messaging_client_sent_messages_total{job="rare", instance="a", error_type="PublishNacked"}', values: _x11 1x7 2x59 3x59 stale }
      - { series: 'messaging_client_sent_messages_total{job="rare", instance="b"}', values: _x181 1x20 }
      - { series: 'messaging_client_sent_messages_total{job="brief", error_type="StoreUnavailable"}', values: _x11 9 18 27x190 }
      - { series: 'messaging_client_sent_messages_total{job="partial"}', values: 0+1x200 }
      - { series: 'messaging_client_sent_messages_total{job="partial", error_type="StoreUnavailable"}', values: 0+9x200 }
      - { series: 'messaging_client_sent_messages_total{job="refused", error_type="DuplicateRun"}', values: 0+9x200 }
    promql_expr_test:
      - expr: *paged_minutes
        eval_time: 200m
        exp_samples:
          - { labels: '{alertname="ActorjobsDispatchFailing", alertstate="firing", severity="page", job="busy"}', value: 164 }
          - { labels: '{alertname="ActorjobsDispatchFailing", alertstate="firing", severity="page", job="rare"}', value: 162 }
      - expr: *firing
        eval_time: 19m
        exp_samples:
          - { labels: '{alertname="ActorjobsDispatchFailing", job="busy"}', value: 1 }
          - { labels: '{alertname="ActorjobsDispatchFailing", job="rare"}', value: 1 }

  - name: an outage excludes the dispatches of a service without workers, but not those of another shard
    interval: 1m
    input_series:
      - { series: 'actorjobs_worker_slots_limit{job="shard-a"}', values: 1x60 }
      - { series: 'actorjobs_worker_errors{job="shard-a", actorjobs_worker_component="lease"}', values: 0x11 1x28 0x20 }
      - { series: 'messaging_client_sent_messages_total{job="shard-a", error_type="StoreUnavailable"}', values: &outage 0x10 1+1x31 32x20 }
      - { series: 'messaging_client_sent_messages_total{job="web", error_type="StoreUnavailable"}', values: *outage }
      - { series: 'actorjobs_worker_slots_limit{job="shard-b"}', values: 1x60 }
      - { series: 'messaging_client_sent_messages_total{job="shard-b", error_type="SchemaOutdated"}', values: 0x10 1+1x50 }
    promql_expr_test:
      - expr: *paged_minutes
        eval_time: 60m
        exp_samples:
          - { labels: '{alertname="ActorjobsDatabaseUnreachable", alertstate="firing", severity="page", job="shard-a"}', value: 27 }
          - { labels: '{alertname="ActorjobsDispatchFailing", alertstate="firing", severity="page", job="shard-b"}', value: 45 }

  - name: workers that exit before they report an outage page once, although dispatches fail
    interval: 1m
    input_series:
      - { series: 'actorjobs_worker_slots_limit{job="workers"}', values: 1x10 stale }
      - { series: 'messaging_client_sent_messages_total{job="web", error_type="StoreUnavailable"}', values: 0x10 1+1x120 }
    promql_expr_test:
      - expr: *paged_minutes
        eval_time: 120m
        exp_samples:
          - { labels: '{alertname="ActorjobsNoWorkers", alertstate="firing", severity="page", job="workers"}', value: 104 }

  - name: restarts and outages that do not page do not hide failing dispatches
    interval: 1m
    input_series:
      - { series: 'actorjobs_worker_slots_limit{job="staging"}', values: 1x30 }
      - { series: 'actorjobs_worker_loop_lag_seconds_count{job="staging"}', values: 600+60x11 5+60x5 5+60x5 5+60x6 }
      - { series: 'actorjobs_worker_errors{job="staging", actorjobs_worker_component="lease"}', values: 0x14 1 0x14 }
      - { series: 'messaging_client_sent_messages_total{job="web", error_type="StoreUnavailable"}', values: 0x10 1+1x19 }
    promql_expr_test:
      - expr: *paged_minutes
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="ActorjobsDispatchFailing", alertstate="firing", severity="page", job="web"}', value: 15 }

  - name: a stopped environment does not hide failing dispatches
    interval: 1m
    input_series:
      - { series: 'actorjobs_worker_slots_limit{job="staging"}', values: 1x20 stale }
      - { series: 'messaging_client_sent_messages_total{job="web", error_type="StoreUnavailable"}', values: 0x30 1+1x10 }
    alert_rule_test:
      - { eval_time: 30m, alertname: ActorjobsDispatchFailing, exp_alerts: [] }
      - eval_time: 40m
        alertname: ActorjobsDispatchFailing
        exp_alerts:
          - exp_labels: { severity: page, job: web }
            exp_annotations:
              summary: Every dispatch fails with a store, schema, or broker error
              action: Run `actorjobs doctor` with the settings of the service that dispatches, and check its log.

  - name: a job whose attempts only fail raises a ticket until one succeeds, however rare its probes are
    interval: 1m
    input_series:
      - { series: 'actorjobs_attempt_duration_seconds_count{job="rare", actorjobs_attempt_outcome="succeeded"}', values: &recovery 0+9x10 90x79 99+9x20 }
      - { series: 'actorjobs_attempt_duration_seconds_count{job="rare", error_type="OSError"}', values: _x10 10x19 11x19 12x19 13x40 }
      - { series: 'actorjobs_attempt_duration_seconds_count{job="no probe", actorjobs_attempt_outcome="succeeded"}', values: *recovery }
      - { series: 'actorjobs_attempt_duration_seconds_count{job="no probe", error_type="OSError"}', values: _x10 10x100 }
      - { series: 'actorjobs_retries_total{job="no probe"}', values: 0x9 10x100 }
      - { series: 'actorjobs_queue_oldest_age_seconds{job="no probe", actorjobs_wait_reason="limited"}', values: 0x9 0+60x80 0x20 }
      - { series: 'actorjobs_attempt_duration_seconds_count{job="recovered", actorjobs_attempt_outcome="succeeded"}', values: _x10 10x100 }
      - { series: 'actorjobs_attempt_duration_seconds_count{job="recovered", error_type="OSError"}', values: _x10 10x100 }
      - { series: 'actorjobs_retries_total{job="recovered"}', values: 0x9 10x100 }
      - { series: 'actorjobs_queue_oldest_age_seconds{job="recovered", actorjobs_wait_reason="limited"}', values: 3600x110 }
      - { series: 'actorjobs_attempt_duration_seconds_count{job="flaky", actorjobs_attempt_outcome="succeeded"}', values: 0+1x110 }
      - { series: 'actorjobs_attempt_duration_seconds_count{job="flaky", error_type="OSError"}', values: 0+9x110 }
    promql_expr_test:
      - expr: sum by (job) (count_over_time(ALERTS{alertname="ActorjobsJobFailing", alertstate="firing"}[1d]))
        eval_time: 110m
        exp_samples: [{ labels: '{job="rare"}', value: 56 }, { labels: '{job="no probe"}', value: 60 }]
      - expr: count(ALERTS{alertname="ActorjobsJobFailing", alertstate="firing"})
        eval_time: 39m
        exp_samples: [{ labels: "{}", value: 2 }]

  - name: suspensions hide a durable job's failures only while the failures do not outnumber them
    interval: 1m
    input_series:
      - { series: 'actorjobs_attempt_duration_seconds_count{job="failing", actorjobs_attempt_outcome="suspended"}', values: 0+1x60 }
      - { series: 'actorjobs_attempt_duration_seconds_count{job="failing", error_type="OSError"}', values: _x10 3+3x50 }
      - { series: 'actorjobs_attempt_duration_seconds_count{job="polling", actorjobs_attempt_outcome="suspended"}', values: 0+1x60 }
      - { series: 'actorjobs_attempt_duration_seconds_count{job="polling", error_type="OSError"}', values: _x10 1x9 3x9 4x9 7x20 }
      # Each step fails once, and the run sleeps after the retry.
      - { series: 'actorjobs_attempt_duration_seconds_count{job="retried", actorjobs_attempt_outcome="suspended"}', values: 1x9 2x19 3x19 4x10 }
      - { series: 'actorjobs_attempt_duration_seconds_count{job="retried", error_type="OSError"}', values: _x10 1x19 2x19 3x10 }
    promql_expr_test:
      - expr: sum by (job) (count_over_time(ALERTS{alertname="ActorjobsJobFailing", alertstate="firing"}[1d]))
        eval_time: 60m
        exp_samples: [{ labels: '{job="failing"}', value: 34 }]

  - name: a queue that finishes a run every 15 minutes raises one steady ticket, starting from an idle worker
    interval: 1m
    input_series:
      - { series: 'actorjobs_queue_oldest_age_seconds{actorjobs_wait_reason="queued"}', values: 3600+60x90 }
      - { series: actorjobs_worker_slots_limit, values: 1x90 }
      # Some scrapes find the slot free between two runs.
      - { series: 'actorjobs_worker_slots{actorjobs_slot_state="busy"}', values: 1x44 0 1x28 0 1x15 }
      - { series: actorjobs_attempt_duration_seconds_count, values: _x15 1x14 2x14 3x14 4x14 5x15 }
      - { series: actorjobs_queue_wait_duration_seconds_count, values: 1x14 2x14 3x14 4x14 5x14 6x15 }
      - { series: 'actorjobs_queue_wait_duration_seconds_bucket{le="10.0"}', values: 0x90 }
      - { series: actorjobs_queue_depth, values: 50x90 }
    promql_expr_test:
      - expr: sum by (alertname) (count_over_time(ALERTS{alertstate="firing"}[1d]))
        eval_time: 90m
        exp_samples: [{ labels: '{alertname="ActorjobsSlotsExhausted"}', value: 61 }]

  - name: a saturated queue raises a ticket while it finishes runs, and pages once it stops
    interval: 1m
    input_series:
      - { series: 'actorjobs_queue_oldest_age_seconds{actorjobs_wait_reason="queued"}', values: 0+60x90 }
      - { series: actorjobs_worker_slots_limit, values: 10x90 }
      - { series: 'actorjobs_worker_slots{actorjobs_slot_state="busy"}', values: 9x40 10x49 }
      - { series: actorjobs_attempt_duration_seconds_count, values: 0+20x40 800x49 }
      - { series: actorjobs_queue_depth, values: 50x90 }
    promql_expr_test:
      - expr: sum by (alertname) (count_over_time(ALERTS{alertstate="firing"}[1d]))
        eval_time: 90m
        exp_samples:
          - { labels: '{alertname="ActorjobsSlotsExhausted"}', value: 39 }
          - { labels: '{alertname="ActorjobsQueueStuck"}', value: 26 }

  - name: a deadlock pages although its queue has free slots and finishes other runs
    interval: 1m
    input_series:
      - { series: 'actorjobs_queue_oldest_age_seconds{actorjobs_wait_reason="deadlocked"}', values: 0+60x30 }
      - { series: actorjobs_worker_slots_limit, values: 10x30 }
      - { series: 'actorjobs_worker_slots{actorjobs_slot_state="busy"}', values: 1x30 }
      - { series: actorjobs_attempt_duration_seconds_count, values: 0+20x30 }
      - { series: actorjobs_queue_depth, values: 1x30 }
    promql_expr_test:
      - expr: sum by (alertname) (count_over_time(ALERTS{alertstate="firing"}[1d]))
        eval_time: 30m
        exp_samples: [{ labels: '{alertname="ActorjobsQueueStuck"}', value: 20 }]

  - name: runs that keep expiring raise a ticket, unless the job also succeeds or is paused
    interval: 1m
    input_series:
      - { series: 'actorjobs_runs_total{job="often", actorjobs_run_state="expired"}', values: 0+4x60 }
      - { series: 'actorjobs_runs_total{job="rarely", actorjobs_run_state="expired"}', values: 0 1x14 2x14 3x14 4x14 }
      - { series: 'actorjobs_runs_total{job="once", actorjobs_run_state="expired"}', values: 0 100x59 }
      - { series: 'actorjobs_runs_total{job="succeeding", actorjobs_run_state="expired"}', values: 0+4x60 }
      - series: actorjobs_attempt_duration_seconds_count{job="succeeding", actorjobs_attempt_outcome="succeeded"}
        values: 1x19 2x19 3x20
      - { series: 'actorjobs_runs_total{job="paused-queue", actorjobs_run_state="expired"}', values: 0+4x60 }
      - { series: 'actorjobs_queue_paused{job="paused-queue"}', values: 1x60 }
      - { series: 'actorjobs_runs_total{job="paused-job", actorjobs_run_state="expired"}', values: 0+4x60 }
      - series: actorjobs_queue_oldest_age_seconds{job="paused-job", actorjobs_wait_reason="paused"}
        values: 170x60
    promql_expr_test:
      - expr: sum by (job) (count_over_time(ALERTS{alertname="ActorjobsRunsExpiring", alertstate="firing"}[1d]))
        eval_time: 60m
        exp_samples: [{ labels: '{job="often"}', value: 35 }, { labels: '{job="rarely"}', value: 35 }]

  - name: a hung queue pages or raises a ticket, although each expiry resets the age of its oldest run
    interval: 2m
    input_series:
      - series: actorjobs_queue_oldest_age_seconds{job="late", actorjobs_wait_reason="queued"}
        values: 30+120x9 0x4 30+120x9 0x4 30+120x9
      - series: actorjobs_queue_oldest_age_seconds{job="early", actorjobs_wait_reason="queued"}
        values: 30+120x3 0 30+120x3 0 30+120x3 0 30+120x3 0 30+120x3 0 30+120x3 0 30+120x3 0
      - series: actorjobs_runs_total{job="early", actorjobs_run_state="expired"}
        values: 0x3 1x4 2x4 3x4 4x4 5x4 6x4 7
      - { series: 'actorjobs_worker_slots_limit{job="late"}', values: 1x40 }
      - { series: 'actorjobs_worker_slots_limit{job="early"}', values: 1x40 }
      - { series: 'actorjobs_worker_slots{job="late", actorjobs_slot_state="busy"}', values: 1x40 }
      - { series: 'actorjobs_worker_slots{job="early", actorjobs_slot_state="busy"}', values: 1x40 }
    promql_expr_test:
      - expr: group by (job, alertname) (ALERTS{alertname=~"Actorjobs(QueueStuck|RunsExpiring)", alertstate="firing"})
        eval_time: 46m
        exp_samples:
          - { labels: '{job="late", alertname="ActorjobsQueueStuck"}', value: 1 }
          - { labels: '{job="early", alertname="ActorjobsRunsExpiring"}', value: 1 }

  - name: a backlog that keeps growing behind a limit or a held key raises a ticket until it shrinks
    interval: 1m
    input_series:
      - { series: 'actorjobs_queue_depth{job="low rate", actorjobs_queue_state="ready"}', values: 0+9x90 }
      - { series: 'actorjobs_queue_oldest_age_seconds{job="low rate", actorjobs_wait_reason="limited"}', values: 0+54x90 }
      - { series: 'actorjobs_queue_depth{job="held key", actorjobs_queue_state="ready"}', values: 1x9 2x9 3x9 4x9 5x9 6x9 7x9 8x9 9x10 }
      - { series: 'actorjobs_queue_oldest_age_seconds{job="held key", actorjobs_wait_reason="limited"}', values: 0+60x90 }
      - { series: 'actorjobs_queue_depth{job="raised rate", actorjobs_queue_state="ready"}', values: 0+9x59 480-60x8 0x21 }
      - { series: 'actorjobs_queue_oldest_age_seconds{job="raised rate", actorjobs_wait_reason="limited"}', values: 0+54x68 0x21 }
      - { series: 'actorjobs_queue_depth{job="takeover", instance="a", actorjobs_queue_state="ready"}', values: 0+9x49 stale }
      - { series: 'actorjobs_queue_depth{job="takeover", instance="b", actorjobs_queue_state="ready"}', values: _x51 459+9x39 }
      - { series: 'actorjobs_queue_oldest_age_seconds{job="takeover", actorjobs_wait_reason="limited"}', values: 0+60x90 }
    promql_expr_test:
      - expr: sum by (job) (count_over_time(ALERTS{alertname="ActorjobsLimitedBacklogGrowing", alertstate="firing"}[1d]))
        eval_time: 90m
        exp_samples:
          - { labels: '{job="low rate"}', value: 53 }
          - { labels: '{job="held key"}', value: 51 }
          - { labels: '{job="raised rate"}', value: 24 }
          - { labels: '{job="takeover"}', value: 55 }

  - name: a limited backlog raises no ticket if it drains, is steady, is paused, or has another alert
    interval: 1m
    input_series:
      - { series: 'actorjobs_queue_depth{job="campaign", actorjobs_queue_state="ready"}', values: 0+1000x10 9990-10x79 }
      - { series: 'actorjobs_queue_oldest_age_seconds{job="campaign", actorjobs_wait_reason="limited"}', values: 0+60x90 }
      - { series: 'actorjobs_queue_depth{job="second campaign", actorjobs_queue_state="ready"}', values: 5000-10x44 9000-10x45 }
      - { series: 'actorjobs_queue_oldest_age_seconds{job="second campaign", actorjobs_wait_reason="limited"}', values: 0+60x90 }
      - { series: 'actorjobs_queue_depth{job="steady", actorjobs_queue_state="ready"}', values: 3x39 9+1x19 3x30 }
      - { series: 'actorjobs_queue_oldest_age_seconds{job="steady", actorjobs_wait_reason="limited"}', values: 0+60x90 }
      - { series: 'actorjobs_queue_depth{job="paused", actorjobs_queue_state="ready"}', values: 0+9x90 }
      - { series: 'actorjobs_queue_oldest_age_seconds{job="paused", actorjobs_wait_reason="limited"}', values: 0x90 }
      - { series: 'actorjobs_queue_oldest_age_seconds{job="paused", actorjobs_wait_reason="paused"}', values: 0+60x90 }
      - { series: 'actorjobs_queue_depth{job="resumed", actorjobs_queue_state="ready"}', values: 0+9x59 530-1x30 }
      - { series: 'actorjobs_queue_oldest_age_seconds{job="resumed", actorjobs_wait_reason="limited"}', values: 0x59 3600+50x30 }
      - { series: 'actorjobs_queue_depth{job="stuck", actorjobs_queue_state="ready"}', values: 0+9x90 }
      - { series: 'actorjobs_queue_oldest_age_seconds{job="stuck", actorjobs_wait_reason="limited"}', values: 0+60x90 }
      - { series: 'actorjobs_queue_oldest_age_seconds{job="stuck", actorjobs_wait_reason="no_worker"}', values: 0+60x90 }
      - { series: 'actorjobs_queue_depth{job="saturated", actorjobs_queue_state="ready"}', values: 0+9x90 }
      - { series: 'actorjobs_queue_oldest_age_seconds{job="saturated", actorjobs_wait_reason="limited"}', values: 0+60x90 }
      - { series: 'actorjobs_queue_oldest_age_seconds{job="saturated", actorjobs_wait_reason="queued"}', values: 0+60x90 }
      - { series: 'actorjobs_worker_slots_limit{job="saturated"}', values: 1x90 }
      - { series: 'actorjobs_worker_slots{job="saturated", actorjobs_slot_state="busy"}', values: 1x90 }
      - { series: 'actorjobs_worker_loop_lag_seconds_count{job="saturated"}', values: 600+60x90 }
      - { series: 'actorjobs_attempt_duration_seconds_count{job="saturated"}', values: 0+1x90 }
    promql_expr_test:
      - expr: sum by (job) (count_over_time(ALERTS{alertname="ActorjobsLimitedBacklogGrowing", alertstate="firing"}[1d]))
        eval_time: 90m
        exp_samples: []
