# Tests of configs/monitoring/alerts.yml for `promtool test rules`: each problem fires its own alert
# and no other. test_monitoring.py runs them.
rule_files: ["../../../../../configs/monitoring/alerts.yml"]
evaluation_interval: 15s
tests:
  - name: a healthy cluster is silent, also after one of its nodes was started again
    interval: 1m
    input_series:
      - {series: 'up{job="tremula", instance="a"}', values: "1x90"}
      - {series: 'tremula_raft_is_leader{instance="a"}', values: "1x90"}
      - {series: 'tremula_raft_is_leader{instance="b"}', values: "0x90"}
      - {series: 'tremula_raft_leader_changes_total{instance="a"}', values: "7x30 0x60"}
      - {series: 'tremula_log_lost_groups{instance="a"}', values: "0x90"}
      - {series: 'tremula_backup_age_seconds{instance="a"}', values: "86400+60x90"}
      - {series: 'tremula_handler_attempts_total{handler="h", outcome="done"}', values: "0+60x90"}
      - {series: 'tremula_handler_attempts_total{handler="h", outcome="failed"}', values: "0+6x90"}
      - {series: 'tremula_handler_lost_events_total{handler="h"}', values: "0x90"}
      - {series: 'tremula_group_members{group="hook.h"}', values: "1x90"}
      - {series: 'tremula_group_dead_letters{group="mail"}', values: "3x90"}
    promql_expr_test:
      - {expr: "ALERTS", eval_time: 20m}
      - {expr: "ALERTS", eval_time: 85m}

  - name: a node is down, the others go on
    interval: 15s
    input_series:
      - {series: 'up{job="tremula", instance="a"}', values: "1x8 0x12"}
      - {series: 'tremula_raft_is_leader{instance="a"}', values: "1x8 stale"}
      - {series: 'tremula_raft_is_leader{instance="b"}', values: "0x8 1x12"}
    promql_expr_test:
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 5m
        exp_samples:
          - labels: 'ALERTS{alertname="TremulaNodeDown", alertstate="firing", severity="ticket", job="tremula", instance="a"}'
            value: 1

  - name: one disk is slow, and another node refuses writes
    interval: 1m
    input_series:
      - {series: 'tremula_raft_is_leader{instance="a"}', values: "1x20"}
      - {series: 'tremula_raft_fsync_seconds_count{instance="a"}', values: "0+100x20"}
      - {series: 'tremula_raft_fsync_seconds_sum{instance="a"}', values: "0+20x20"}
      - {series: 'tremula_raft_fsync_seconds_count{instance="b"}', values: "0+100x20"}
      - {series: 'tremula_raft_fsync_seconds_sum{instance="b"}', values: "0+1x20"}
      - {series: 'tremula_limit_hits_total{instance="b", limit="write queue"}', values: "0+600x20"}
    promql_expr_test:
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 20m
        exp_samples:
          - {labels: 'ALERTS{alertname="TremulaSlowDisk", alertstate="firing", severity="ticket", instance="a"}', value: 1}
          - {labels: 'ALERTS{alertname="TremulaOverloaded", alertstate="firing", severity="ticket", instance="b", limit="write queue"}', value: 1}

  - name: the state grows, and free pages do not count
    interval: 1m
    input_series:
      - {series: 'tremula_raft_is_leader{instance="a"}', values: "1x10"}
      - {series: 'tremula_state_bytes{instance="a"}', values: "4000000000x10"}
      - {series: 'tremula_state_free_bytes{instance="a"}', values: "1000000000-100000000x10"}
      - {series: 'tremula_state_part_bytes{instance="a", part="events"}', values: "2000000000+100000000x10"}
      - {series: 'tremula_state_part_bytes{instance="a", part="keys"}', values: "1000000000x10"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 4m}
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 7m
        exp_samples:
          - {labels: 'ALERTS{alertname="TremulaStateLarge", alertstate="firing", severity="ticket", part="events"}', value: 1}

  - name: a query stays open on the state
    interval: 1m
    input_series:
      - {series: 'tremula_raft_is_leader{instance="a"}', values: "1x10"}
      - {series: 'tremula_checkpoint_blocked_seconds{instance="a", file="state.db"}', values: "0+60x10"}
      - {series: 'tremula_checkpoint_blocked_seconds{instance="a", file="index.db"}', values: "0x10"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 4m}
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 7m
        exp_samples:
          - {labels: 'ALERTS{alertname="TremulaCheckpointsBlocked", alertstate="firing", severity="ticket", instance="a", file="state.db"}', value: 1}

  - name: nobody leads
    interval: 15s
    input_series:
      - {series: 'tremula_raft_is_leader{instance="a"}', values: "1x4 0x12"}
      - {series: 'tremula_raft_is_leader{instance="b"}', values: "0x16"}
    promql_expr_test:
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 3m
        exp_samples:
          - {labels: 'ALERTS{alertname="TremulaNoLeader", alertstate="firing", severity="page"}', value: 1}

  - name: nobody is left to say that nobody leads
    interval: 15s
    input_series:
      - {series: 'tremula_raft_is_leader{instance="a"}', values: "1x4 stale"}
      - {series: 'tremula_raft_is_leader{instance="b"}', values: "0x4 stale"}
    promql_expr_test:
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 3m
        exp_samples:
          - {labels: 'ALERTS{alertname="TremulaNoLeader", alertstate="firing", severity="page"}', value: 1}

  - name: leaders change all the time
    interval: 1m
    input_series:
      - {series: 'tremula_raft_is_leader{instance="a"}', values: "1x30"}
      - {series: 'tremula_raft_leader_changes_total{instance="a"}', values: "0+1x30"}
    promql_expr_test:
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="TremulaLeaderChangesOften", alertstate="firing", severity="ticket", instance="a"}'
            value: 1

  - name: the certificate of a ends in a week, that of b in a year
    interval: 1m
    input_series:
      - {series: 'tremula_raft_is_leader{instance="a"}', values: "1x20"}
      - {series: 'tremula_certificate_ends_seconds{instance="a"}', values: "604800x20"}
      - {series: 'tremula_certificate_ends_seconds{instance="b"}', values: "31536000x20"}
    promql_expr_test:
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 10m
        exp_samples:
          - {labels: 'ALERTS{alertname="TremulaCertificateEnds", alertstate="firing", severity="ticket", instance="a"}', value: 1}

  - name: hourly backups have stopped
    interval: 1m
    input_series:
      - {series: 'tremula_raft_is_leader{instance="a"}', values: "1x1500"}
      - {series: 'tremula_backup_age_seconds{instance="a"}', values: "7000+60x30"}
      - {series: 'tremula_backup_interval_seconds{instance="a"}', values: "3600x30"}
    promql_expr_test:
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 20m
        exp_samples:
          - {labels: 'ALERTS{alertname="TremulaBackupTooOld", alertstate="firing", severity="ticket"}', value: 1}

  - name: there has been no backup for a day
    interval: 1m
    input_series:
      - {series: 'tremula_raft_is_leader{instance="a"}', values: "1x1500"}
    promql_expr_test:
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 1445m
        exp_samples:
          - {labels: 'ALERTS{alertname="TremulaNoBackup", alertstate="firing", severity="ticket"}', value: 1}

  - name: the state of c is wrong, c has stopped, a and b say so
    interval: 1m
    input_series:
      - {series: 'tremula_raft_is_leader{instance="a"}', values: "1x20"}
      - {series: 'tremula_digest_peer_mismatches_total{instance="a", peer="c"}', values: "_x5 1x15"}
      - {series: 'tremula_digest_peer_mismatches_total{instance="b", peer="c"}', values: "_x5 1x15"}
    promql_expr_test:
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 10m
        exp_samples:
          - {labels: 'ALERTS{alertname="TremulaStatesDiffer", alertstate="firing", severity="page", peer="c"}', value: 1}

  - name: one node waits for a repair, and another had one
    interval: 1m
    input_series:
      - {series: 'tremula_raft_is_leader{instance="a"}', values: "1x20"}
      - {series: 'tremula_state_damaged{instance="b"}', values: "1x20"}
      - {series: 'tremula_state_recent_repairs{instance="c"}', values: "0x5 1x15"}
    promql_expr_test:
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 10m
        exp_samples:
          - {labels: 'ALERTS{alertname="TremulaStateDamaged", alertstate="firing", severity="page", instance="b"}', value: 1}
          - {labels: 'ALERTS{alertname="TremulaStateRepaired", alertstate="firing", severity="ticket", instance="c"}', value: 1}

  - name: the cap of the log took unread events
    interval: 1m
    input_series:
      - {series: 'tremula_raft_is_leader{instance="a"}', values: "1x20"}
      - {series: 'tremula_log_lost_groups{instance="a"}', values: "0x5 1x15"}
    promql_expr_test:
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 10m
        exp_samples:
          - {labels: 'ALERTS{alertname="TremulaLogLostEvents", alertstate="firing", severity="page", instance="a"}', value: 1}

  - name: disks fill up, and then nothing more is written
    interval: 1m
    input_series:
      - {series: 'tremula_raft_is_leader{instance="a"}', values: "1x40"}
      - {series: 'tremula_disk_reserve_bytes{instance="a"}', values: "100x40"}
      - {series: 'tremula_state_free_bytes{instance="a"}', values: "10x40"}
      - {series: 'tremula_disk_free_bytes{instance="a"}', values: "9000x5 300x35"}
      - {series: 'tremula_disk_refuses_writes{instance="a"}', values: "0x20 1x20"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 5m}
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 15m
        exp_samples:
          - {labels: 'ALERTS{alertname="TremulaDiskNearlyFull", alertstate="firing", severity="ticket", instance="a"}', value: 1}
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="TremulaDiskNearlyFull", alertstate="firing", severity="ticket", instance="a"}', value: 1}
          - {labels: 'ALERTS{alertname="TremulaWritesRefused", alertstate="firing", severity="page"}', value: 1}

  - name: a handler is in every trouble that there is
    interval: 1m
    input_series:
      - {series: 'tremula_raft_is_leader{instance="a"}', values: "1x40"}
      - {series: 'tremula_group_dead_letters{group="hook.h"}', values: "2x40"}
      - {series: 'tremula_group_oldest_seconds{group="hook.h"}', values: "0+60x40"}
      - {series: 'tremula_group_members{group="hook.h"}', values: "0x40"}
      - {series: 'tremula_group_members{group="hook.ep_idle"}', values: "0x40"}
      - {series: 'tremula_group_asleep{group="hook.ep_idle"}', values: "1x40"}
      - {series: 'tremula_handler_attempts_total{handler="h", outcome="done"}', values: "0+1x40"}
      - {series: 'tremula_handler_attempts_total{handler="h", outcome="failed"}', values: "0+9x40"}
      - {series: 'tremula_handler_breaker_opened_total{handler="h"}', values: "0+1x40"}
      - {series: 'tremula_handler_problem{handler="h", instance="a"}', values: "1x40"}
      - {series: 'tremula_handler_host_restarts_total{instance="a"}', values: "0+1x40"}
    promql_expr_test:
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 35m
        exp_samples:
          - {labels: 'ALERTS{alertname="TremulaHandlerHasDeadLetters", alertstate="firing", severity="ticket", group="hook.h"}', value: 1}
          - {labels: 'ALERTS{alertname="TremulaHandlerLags", alertstate="firing", severity="ticket", group="hook.h"}', value: 1}
          - {labels: 'ALERTS{alertname="TremulaHandlerHasNoMember", alertstate="firing", severity="ticket", group="hook.h"}', value: 1}
          - {labels: 'ALERTS{alertname="TremulaHandlerFails", alertstate="firing", severity="ticket", handler="h"}', value: 1}
          - {labels: 'ALERTS{alertname="TremulaHandlerBreakerOpens", alertstate="firing", severity="ticket", handler="h"}', value: 1}
          - {labels: 'ALERTS{alertname="TremulaHandlerHasProblem", alertstate="firing", severity="ticket", handler="h", instance="a"}', value: 1}
          - {labels: 'ALERTS{alertname="TremulaHandlerHostRestarts", alertstate="firing", severity="ticket", instance="a"}', value: 1}

  - name: a handler lost events before its counter was first seen, and another one later
    interval: 1m
    input_series:
      - {series: 'tremula_raft_is_leader{instance="a"}', values: "1x200"}
      - {series: 'tremula_handler_lost_events_total{handler="first"}', values: "_x5 3x195"}
      - {series: 'tremula_handler_lost_events_total{handler="later"}', values: "3x100 4x100"}
    promql_expr_test:
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 10m
        exp_samples:
          - {labels: 'ALERTS{alertname="TremulaHandlerLostEvents", alertstate="firing", severity="page", handler="first"}', value: 1}
          - {labels: 'ALERTS{alertname="TremulaHandlerLostEvents", alertstate="firing", severity="page", handler="later"}', value: 1}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 90m}
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 110m
        exp_samples:
          - {labels: 'ALERTS{alertname="TremulaHandlerLostEvents", alertstate="firing", severity="page", handler="later"}', value: 1}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 180m}

  - name: queue lags
    interval: 1m
    input_series:
      - {series: 'tremula_raft_is_leader{instance="a"}', values: "1x30"}
      - {series: 'tremula_queue_oldest_seconds{queue="q"}', values: "600+60x30"}
      - {series: 'tremula_queue_oldest_seconds{queue="paused"}', values: "5000x30"}
      - {series: 'tremula_queue_paused{queue="paused"}', values: "1x30"}
    promql_expr_test:
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 20m
        exp_samples:
          - {labels: 'ALERTS{alertname="TremulaQueueLags", alertstate="firing", severity="ticket", queue="q"}', value: 1}

  - name: queue has no worker
    interval: 1m
    input_series:
      - {series: 'tremula_raft_is_leader{instance="a"}', values: "1x30"}
      - {series: 'tremula_queue_jobs{queue="q", state="ready"}', values: "51x30"}
      - {series: 'tremula_queue_workers{queue="q"}', values: "0x30"}
      - {series: 'tremula_queue_jobs{queue="busy", state="ready"}', values: "9x30"}
      - {series: 'tremula_queue_workers{queue="busy"}', values: "1x30"}
    promql_expr_test:
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 20m
        exp_samples:
          - {labels: 'ALERTS{alertname="TremulaQueueHasNoWorker", alertstate="firing", severity="ticket", queue="q"}', value: 1}

  - name: queue has dead jobs
    interval: 1m
    input_series:
      - {series: 'tremula_raft_is_leader{instance="a"}', values: "1x30"}
      - {series: 'tremula_queue_jobs{queue="q", state="dead"}', values: "0x5 2x25"}
    promql_expr_test:
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 20m
        exp_samples:
          - {labels: 'ALERTS{alertname="TremulaQueueHasDeadJobs", alertstate="firing", severity="ticket", queue="q"}', value: 1}

  - name: work is stuck
    interval: 1m
    input_series:
      - {series: 'tremula_raft_is_leader{instance="a"}', values: "1x30"}
      - {series: 'tremula_stuck_work{kind="queue", name="q", reason="no_function"}', values: "2x30"}
      - {series: 'tremula_stuck_work{kind="queue", name="p", reason="paused"}', values: "2x30"}
    promql_expr_test:
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 20m
        exp_samples:
          - {labels: 'ALERTS{alertname="TremulaWorkIsStuck", alertstate="firing", severity="ticket", kind="queue", name="q", reason="no_function"}', value: 1}

  - name: work stays paused
    interval: 1m
    input_series:
      - {series: 'tremula_raft_is_leader{instance="a"}', values: "1x400"}
      - {series: 'tremula_stuck_work{kind="queue", name="p", reason="paused"}', values: "2x400"}
    promql_expr_test:
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 370m
        exp_samples:
          - {labels: 'ALERTS{alertname="TremulaWorkStaysPaused", alertstate="firing", severity="ticket", kind="queue", name="p", reason="paused"}', value: 1}

  - name: schedule fails
    interval: 1m
    input_series:
      - {series: 'tremula_raft_is_leader{instance="a"}', values: "1x30"}
      - {series: 'tremula_schedule_failures{schedule="s"}', values: "0x5 1x25"}
    promql_expr_test:
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 20m
        exp_samples:
          - {labels: 'ALERTS{alertname="TremulaScheduleFails", alertstate="firing", severity="ticket", schedule="s"}', value: 1}

  - name: schedule overdue
    interval: 1m
    input_series:
      - {series: 'tremula_raft_is_leader{instance="a"}', values: "1x30"}
      - {series: 'tremula_schedule_overdue_seconds{schedule="s"}', values: "0+60x30"}
    promql_expr_test:
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 20m
        exp_samples:
          - {labels: 'ALERTS{alertname="TremulaScheduleOverdue", alertstate="firing", severity="ticket", schedule="s"}', value: 1}

  - name: schedule skipped runs
    interval: 1m
    input_series:
      - {series: 'tremula_raft_is_leader{instance="a"}', values: "1x30"}
      - {series: 'tremula_schedule_skipped_total{schedule="s"}', values: "0x5 3x25"}
    promql_expr_test:
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 20m
        exp_samples:
          - {labels: 'ALERTS{alertname="TremulaScheduleSkippedRuns", alertstate="firing", severity="ticket", schedule="s"}', value: 1}

  - name: webhook fails
    interval: 1m
    input_series:
      - {series: 'tremula_raft_is_leader{instance="a"}', values: "1x30"}
      - {series: 'tremula_webhook_failing_seconds{webhook="w"}', values: "0+60x30"}
    promql_expr_test:
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 20m
        exp_samples:
          - {labels: 'ALERTS{alertname="TremulaWebhookFails", alertstate="firing", severity="ticket", webhook="w"}', value: 1}

  - name: webhook disabled
    interval: 1m
    input_series:
      - {series: 'tremula_raft_is_leader{instance="a"}', values: "1x30"}
      - {series: 'tremula_webhook_disabled{webhook="w"}', values: "1x30"}
    promql_expr_test:
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 20m
        exp_samples:
          - {labels: 'ALERTS{alertname="TremulaWebhookDisabled", alertstate="firing", severity="ticket", webhook="w"}', value: 1}
