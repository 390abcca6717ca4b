# promtool test rules rules_test.yaml
rule_files: [rules.yaml]
evaluation_interval: 1m

tests:
  - name: a queue that does not move is paged after it has been due for 5 minutes, and 5 more
    interval: 1m
    input_series:
      - series: actorjobs_queue_oldest_age_seconds{actorjobs_queue_name="emails", instance="a"}
        values: 0+60x30
      - series: actorjobs_queue_oldest_age_seconds{actorjobs_queue_name="reports", instance="a"}
        values: 0x30
    alert_rule_test:
      - { eval_time: 10m, alertname: ActorjobsQueueStuck, exp_alerts: [] }
      - eval_time: 11m
        alertname: ActorjobsQueueStuck
        exp_alerts:
          - exp_labels: { severity: page, actorjobs_queue_name: emails }
            exp_annotations:
              summary: Runs of queue emails have been due for 11m 0s
              action: >-
                Ask why with `actorjobs runs explain` and `actorjobs doctor`: the queue may be paused, no worker may serve it, or
                there are too few places for what comes in.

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
              action: Run `actorjobs doctor` to find the schedule. Start a worker of its application, or pause it if it is obsolete.

  - name: two workers that tell for a moment are not added up
    interval: 1m
    input_series:
      - series: actorjobs_queue_oldest_age_seconds{actorjobs_queue_name="emails", instance="a"}
        values: 200x30
      - series: actorjobs_queue_oldest_age_seconds{actorjobs_queue_name="emails", instance="b"}
        values: 200x30
    alert_rule_test:
      - { eval_time: 20m, alertname: ActorjobsQueueStuck, exp_alerts: [] }

  - name: places that are used up for a quarter of an hour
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
              summary: All places of queue emails have been in use for a quarter of an hour
              action: Scale with `actorjobs queues scale`, or start more workers; see whether the jobs have become slower.
      - { eval_time: 25m, alertname: ActorjobsSlotsExhausted, exp_alerts: [] }

  - name: the first dead letter is seen, since its counter begins at 0; and forgotten after a while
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
              summary: Runs of mail:welcome were given up
              action: See them with `actorjobs runs list --state dead_lettered`; mend the cause, then `actorjobs runs retry`.
      - { eval_time: 40m, alertname: ActorjobsDeadLetters, exp_alerts: [] }

  - name: a job of which every fifth run is given up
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
          - exp_labels: { severity: page, actorjobs_job_name: "mail:welcome" }
            exp_annotations:
              summary: 20% of the runs of mail:welcome are given up
              action: Something that the job depends on is down. Pause its queue until it is back.

  - name: the wait's 95th percentile lies between the bounds of its bucket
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

  - name: workers that died, and outcomes that came too late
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
              summary: Workers died over runs of mail:welcome
              action: Look for workers that were killed for want of memory, or whose host is gone.
      - eval_time: 7m
        alertname: ActorjobsStaleSettles
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: Outcomes came after somebody else had taken the run over
              action: The work was done twice. Look for workers that stood still, and for a store that did not answer.

  - name: an event loop that stands still, and one that does not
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
              summary: The event loop of a calls half a second late
              action: Its log names the run that blocks it. Make the job a plain function, or isolation="process".

  - name: a broker that is gone or takes nothing, and messages that are not ours
    interval: 1m
    input_series:
      - { series: 'actorjobs_broker_connected{instance="a"}', values: 1x5 0x20 }
      - { series: 'actorjobs_broker_connected{instance="b"}', values: 1x25 }
      - { series: 'actorjobs_broker_blocked{instance="a"}', values: 0x25 }
      - { series: 'actorjobs_broker_blocked{instance="b"}', values: 0x5 1x20 }
      - { series: 'actorjobs_broker_notifications_total{actorjobs_notification_outcome="foreign"}', values: 0x5 4x20 }
      - { series: 'actorjobs_broker_notifications_total{actorjobs_notification_outcome="received"}', values: 0+100x25 }
    alert_rule_test:
      - { eval_time: 5m, alertname: ActorjobsBrokerDisconnected, exp_alerts: [] }
      - { eval_time: 5m, alertname: ActorjobsBrokerBlocked, exp_alerts: [] }
      - { eval_time: 5m, alertname: ActorjobsUnexpectedMessages, exp_alerts: [] }
      - eval_time: 10m
        alertname: ActorjobsBrokerDisconnected
        exp_alerts:
          - exp_labels: { severity: page, instance: a }
            exp_annotations:
              summary: a has no connection to RabbitMQ
              action: See whether the broker is up, and what `actorjobs doctor` says. Runs go on; workers poll.
      - eval_time: 10m
        alertname: ActorjobsBrokerBlocked
        exp_alerts:
          - exp_labels: { severity: page, instance: b }
            exp_annotations:
              summary: RabbitMQ takes nothing from b, for want of memory or disk
              action: Free memory or disk there. Runs go on; workers find new ones by polling.
      - eval_time: 10m
        alertname: ActorjobsUnexpectedMessages
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: Messages that are not ours were ignored
              action: Another program publishes into the queues of actorjobs. Give actorjobs a virtual host of its own.

  - name: a part of a worker that keeps failing; a moment does not matter
    interval: 1m
    input_series:
      - { series: 'actorjobs_worker_errors{actorjobs_worker_component="rescue", instance="a"}', values: _x5 1x30 }
      - { series: 'actorjobs_worker_errors{actorjobs_worker_component="rescue", instance="b"}', values: _x5 1x2 _x30 }
    alert_rule_test:
      - { eval_time: 8m, alertname: ActorjobsComponentFailing, exp_alerts: [] }
      - eval_time: 20m
        alertname: ActorjobsComponentFailing
        exp_alerts:
          - exp_labels: { severity: ticket, instance: a, actorjobs_worker_component: rescue }
            exp_annotations:
              summary: rescue keeps failing in a
              action: The worker's log and `actorjobs doctor` say why. It continues by itself when the cause is gone.

  - name: workers of which none tells what waits
    interval: 1m
    input_series:
      - { series: 'actorjobs_worker_slots_limit{actorjobs_queue_name="emails", instance="a"}', values: 10x30 }
      - { series: 'actorjobs_queue_depth{actorjobs_queue_name="emails", actorjobs_queue_state="ready"}', values: 0x5 _x25 }
    alert_rule_test:
      - { eval_time: 5m, alertname: ActorjobsMetricsAbsent, exp_alerts: [] }
      - eval_time: 20m
        alertname: ActorjobsMetricsAbsent
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: Workers run, but none tells what waits in the store
              action: Counting fails or takes too long. The workers' logs say why.

  - name: runs that wait, so many that it is felt at once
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
          - exp_labels: { severity: page, actorjobs_queue_name: emails }
            exp_annotations:
              summary: 20% of the runs of queue emails wait for more than 10 s
              action: Start more workers, or pause what fills the queue. At this rate a month's share of late runs is used up in two days.

  - name: runs that wait, a few all the time, until they wait no more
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
              summary: 10% of the runs of queue emails wait for more than 10 s
              action: The queue needs more places than it has. At this rate a month's share of late runs is used up in five days.
      - { eval_time: 7h, alertname: ActorjobsQueueLatencyFastBurn, exp_alerts: [] }
      - { eval_time: 9h, alertname: ActorjobsQueueLatencySlowBurn, exp_alerts: [] }

  - name: all workers are gone
    interval: 1m
    input_series:
      - { series: 'actorjobs_worker_slots_limit{actorjobs_queue_name="emails", instance="a"}', values: 10x5 _x25 }
    alert_rule_test:
      - { eval_time: 5m, alertname: ActorjobsNoWorkers, exp_alerts: [] }
      - eval_time: 20m
        alertname: ActorjobsNoWorkers
        exp_alerts:
          - exp_labels: { severity: page }
            exp_annotations:
              summary: No worker can be asked
              action: >-
                See whether the workers run and Prometheus reaches them. Without them nothing tells what waits either, so that no other
                alert will.

  - name: more tenants than there is room for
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
              summary: There are more jobs, queues or tenants than metrics have room for
              action: What comes on top is counted together. Name fewer in metric_tenants, and dispatch no jobs under made-up names.
