# Alerting rules for Prometheus: `rule_files: ["alerts.yml"]`. `cluster docs metrics` describes the metrics.
# `severity` is "page" if an operator must act immediately, and "ticket" if it can wait a day.
# `runbook` is the command that prints it. A gateway serves `runbooks/NAME` as /ui/docs/runbooks/NAME.md.
groups:
  - name: tremula-nodes
    rules:
      - alert: TremulaNodeDown
        expr: up{job="tremula"} == 0
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} is not responding"
          description: "The cluster stays available as long as a majority of the voters is running."
          runbook: "cluster docs runbooks/node-down"
      - alert: TremulaNoLeader
        # A node that is down exports no series, so the value defaults to 0 if all are down.
        expr: (max(tremula_raft_is_leader) or vector(0)) < 1
        for: 30s
        labels: {severity: page}
        annotations:
          summary: "the cluster has no leader"
          description: "Writes fail until a leader is elected. `cluster status` shows which nodes respond."
          runbook: "cluster docs runbooks/quorum-lost"
      - alert: TremulaLeaderChangesOften
        expr: increase(tremula_raft_leader_changes_total[15m]) > 5
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} saw more than 5 leader changes in 15 minutes"
          description: "The usual cause is a slow disk or network. Check tremula_raft_fsync_seconds."
          runbook: "cluster docs runbooks/slow-node"
      - alert: TremulaSlowDisk
        expr: rate(tremula_raft_fsync_seconds_sum[5m]) / rate(tremula_raft_fsync_seconds_count[5m]) >= 0.05
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "the disk of {{ $labels.instance }} is slow: an fsync takes {{ $value | humanizeDuration }}"
          description: "Every write waits for the disks of the leader and of a majority."
          runbook: "cluster docs runbooks/slow-node"
      - alert: TremulaOverloaded
        expr: rate(tremula_limit_hits_total{limit="write queue"}[5m]) > 1
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} refuses writes, because they arrive faster than the cluster applies them"
          description: "The clients that send the most are slowed down. Their writes fail if they wait too long."
          runbook: "cluster docs runbooks/slow-node"
      - alert: TremulaCertificateEnds
        expr: tremula_certificate_ends_seconds - time() < 14 * 86400
        labels: {severity: ticket}
        annotations:
          summary: "the certificate of {{ $labels.instance }} expires in less than two weeks"
          description: "Peers and clients will refuse the node. Renew it with `cluster certs renew`; no restart is needed."
          runbook: "cluster docs runbooks/renew-certificates"
      - alert: TremulaStatesDiffer
        # The other nodes count the mismatches, because the diverged node starts again. The alert
        # ends an hour after the last one.
        expr: >-
          sum by (peer) (tremula_digest_peer_mismatches_total unless
          (tremula_digest_peer_mismatches_total == tremula_digest_peer_mismatches_total offset 1h)) > 0
        labels: {severity: page}
        annotations:
          summary: "the state of node {{ $labels.peer }} differs from that of the other nodes"
          description: "It repairs itself if a majority agrees. Run `cluster doctor`."
          runbook: "cluster docs runbooks/damaged-state"
      - alert: TremulaStateDamaged
        expr: tremula_state_damaged > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "the state of {{ $labels.instance }} is damaged, and not yet repaired"
          description: "`cluster doctor` says what the repair waits for."
          runbook: "cluster docs runbooks/damaged-state"
      - alert: TremulaStateRepaired
        expr: tremula_state_recent_repairs > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has repaired its state in the last 24 hours"
          description: "Test the machine's disk and memory."
          runbook: "cluster docs runbooks/damaged-state"
      - alert: TremulaWritesRefused
        expr: max(tremula_disk_refuses_writes) > 0
        labels: {severity: page}
        annotations:
          summary: "writes are refused: the disks of a majority are nearly full"
          description: "Enlarge them, delete keys, or cap the log (`cluster retention cap`)."
          runbook: "cluster docs runbooks/disk-full"
      - alert: TremulaDiskNearlyFull
        expr: tremula_disk_free_bytes + tremula_state_free_bytes < 4 * tremula_disk_reserve_bytes
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "the disk of {{ $labels.instance }} has {{ $value | humanize1024 }}B left"
          description: "Writes are refused once a majority of the nodes has less than tremula_disk_reserve_bytes free."
          runbook: "cluster docs runbooks/disk-full"
      - alert: TremulaStateLarge
        expr: |
          topk(1, max by (part) (tremula_state_part_bytes))
            and on () max(tremula_state_bytes - tremula_state_free_bytes) >= 3500000000
        labels: {severity: ticket}
        annotations:
          summary: "the state has reached 70% of the supported 5 GB; its largest part is {{ $labels.part }}, with {{ $value | humanize }}B"
          description: "`cluster doctor` says what to change, and `cluster usage` shows what takes the space."
          runbook: "cluster docs runbooks/disk-full"
      - alert: TremulaCheckpointsBlocked
        expr: tremula_checkpoint_blocked_seconds > 300
        labels: {severity: ticket}
        annotations:
          summary: "another program has kept a query open on {{ $labels.file }} of {{ $labels.instance }} for {{ $value | humanizeDuration }}"
          description: "Its write-ahead file grows with every write. End that query; `cluster doctor` says how to find the program."
          runbook: "cluster docs runbooks/disk-full"
      - alert: TremulaBackupTooOld
        # two intervals of the schedule, or two days without one
        expr: min(tremula_backup_age_seconds) > 2 * (min(tremula_backup_interval_seconds) or vector(86400))
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "the newest backup is {{ $value | humanizeDuration }} old"
          description: "`cluster doctor` shows why scheduled backups fail."
          runbook: "cluster docs runbooks/back-up"
      - alert: TremulaNoBackup
        expr: absent(tremula_backup_age_seconds)
        for: 24h
        labels: {severity: ticket}
        annotations:
          summary: "no backup of the cluster has been taken"
          description: "Run `cluster backup create FILE`, or schedule backups."
          runbook: "cluster docs runbooks/back-up"
      - alert: TremulaLogLostEvents
        expr: tremula_log_lost_groups > 0
        labels: {severity: page}
        annotations:
          summary: "the cap on the event log deleted events that groups had not read"
          description: "Raise the cap (`cluster retention cap`) or find out why the groups are not consuming."
          runbook: "cluster docs runbooks/consumer-lag"

  - name: tremula-handlers
    rules:
      - alert: TremulaHandlerHasDeadLetters
        expr: max by (group) (tremula_group_dead_letters{group=~"hook[.].*"}) > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.group }} has {{ $value }} dead letters"
          description: "`cluster dlq list {{ $labels.group }}` shows the errors, and `cluster dlq redrive` delivers the events again."
          runbook: "cluster docs runbooks/failing-handler"
      - alert: TremulaHandlerLags
        expr: max by (group) (tremula_group_oldest_seconds{group=~"hook[.].*"}) > 300
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.group }} is more than 5 minutes behind"
          description: "`cluster hook metrics` shows its attempts, and `cluster hook explain REVISION` shows the state of one event."
          runbook: "cluster docs runbooks/consumer-lag"
      - alert: TremulaHandlerFails
        expr: |
          sum by (handler) (rate(tremula_handler_attempts_total{outcome!~"done|cancelled"}[10m]))
            > 0.5 * sum by (handler) (rate(tremula_handler_attempts_total[10m]))
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "most attempts of handler {{ $labels.handler }} fail"
          description: "`cluster hook history {{ $labels.handler }}` shows the errors."
          runbook: "cluster docs runbooks/failing-handler"
      - alert: TremulaHandlerBreakerOpens
        expr: sum by (handler) (increase(tremula_handler_breaker_opened_total[30m])) > 3
        labels: {severity: ticket}
        annotations:
          summary: "the circuit breaker of handler {{ $labels.handler }} opened more than 3 times"
          description: "A service that it depends on is probably down. Its events wait in the log."
          runbook: "cluster docs runbooks/failing-handler"
      - alert: TremulaHandlerHasNoMember
        expr: |
          max by (group) (tremula_group_members{group=~"hook[.].*"}) < 1
            unless on (group) tremula_group_asleep == 1
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "no node runs {{ $labels.group }}"
          description: "`cluster hook list` shows why: no node has its code, or no node matches its labels."
          runbook: "cluster docs runbooks/failing-handler"
      - alert: TremulaHandlerHasProblem
        expr: max by (handler, instance) (tremula_handler_problem) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "handler {{ $labels.handler }} has a problem on {{ $labels.instance }}"
          description: "`cluster hook info {{ $labels.handler }}` describes the problem."
          runbook: "cluster docs runbooks/failing-handler"
      - alert: TremulaHandlerLostEvents
        # `increase` ignores the first sample of a new counter, so the second clause covers that.
        expr: |
          increase(tremula_handler_lost_events_total[1h]) > 0
            or (tremula_handler_lost_events_total > 0 unless tremula_handler_lost_events_total offset 1h)
        labels: {severity: page}
        annotations:
          summary: "retention deleted events that handler {{ $labels.handler }} had not read"
          description: "Its group is not protected from retention, or it is a webhook or disabled, and the log has reached its cap."
          runbook: "cluster docs runbooks/consumer-lag"
      - alert: TremulaHandlerHostRestarts
        expr: increase(tremula_handler_host_restarts_total[15m]) > 5
        labels: {severity: ticket}
        annotations:
          summary: "the handler host of {{ $labels.instance }} was restarted more than 5 times"
          description: "A handler blocks or crashes it. `cluster hook metrics` shows which one."
          runbook: "cluster docs runbooks/failing-handler"

  - name: tremula-jobs
    rules:
      - alert: TremulaQueueLags
        expr: |
          max by (queue) (tremula_queue_oldest_seconds) > 900
            unless on (queue) tremula_queue_paused > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "a job of queue {{ $labels.queue }} has waited for more than 15 minutes"
          description: "Add workers, or check the queue's `concurrency` and `rate` with `cluster queue set {{ $labels.queue }}`."
          runbook: "cluster docs runbooks/waiting-jobs"
      - alert: TremulaQueueHasNoWorker
        expr: |
          max by (queue) (tremula_queue_jobs{state="ready"}) > 0
            unless on (queue) (tremula_queue_workers > 0 or tremula_queue_paused > 0)
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "queue {{ $labels.queue }} has {{ $value }} ready jobs and no worker"
          description: "Start a worker. `cluster doctor` shows whether a node's handler is missing."
          runbook: "cluster docs runbooks/waiting-jobs"
      - alert: TremulaWorkIsStuck
        expr: max by (kind, name, reason) (tremula_stuck_work{reason!~"paused|disabled|dead"}) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "nothing will continue the work of {{ $labels.kind }} {{ $labels.name }}: {{ $labels.reason }}"
          description: "`cluster doctor` shows the reason and the remedy."
          runbook: "cluster docs runbooks/waiting-jobs"
      - alert: TremulaWorkStaysPaused
        expr: max by (kind, name, reason) (tremula_stuck_work{reason=~"paused|disabled"}) > 0
        for: 6h
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.kind }} {{ $labels.name }} has been {{ $labels.reason }} for six hours, and work waits"
          description: "`cluster doctor` shows the command that resumes it."
          runbook: "cluster docs runbooks/waiting-jobs"
      - alert: TremulaQueueHasDeadJobs
        expr: max by (queue) (tremula_queue_jobs{state="dead"}) > 0
        labels: {severity: ticket}
        annotations:
          summary: "queue {{ $labels.queue }} has {{ $value }} dead jobs"
          description: "`cluster dlq list {{ $labels.queue }}` shows the errors, and `cluster job retry` runs the jobs again."
          runbook: "cluster docs runbooks/failing-handler"
      - alert: TremulaScheduleFails
        expr: max by (schedule) (tremula_schedule_failures) > 0
        labels: {severity: ticket}
        annotations:
          summary: "the last {{ $value }} runs of schedule {{ $labels.schedule }} failed"
          description: "`cluster schedule show {{ $labels.schedule }}` shows the error, and whether the schedule was paused."
          runbook: "cluster docs guides/schedules"
      - alert: TremulaScheduleOverdue
        expr: min by (schedule) (tremula_schedule_overdue_seconds) > 60
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "schedule {{ $labels.schedule }} is due but has not run"
          description: "Only a leader runs schedules. `cluster doctor` checks the leader and the clocks."
          runbook: "cluster docs guides/schedules"
      - alert: TremulaScheduleSkippedRuns
        expr: max by (schedule) (increase(tremula_schedule_skipped_total[1h])) > 0
        labels: {severity: ticket}
        annotations:
          summary: "schedule {{ $labels.schedule }} missed runs and did not catch up"
          description: "`cluster schedule backfill {{ $labels.schedule }}` runs them."
          runbook: "cluster docs guides/schedules"
      - alert: TremulaWebhookFails
        expr: max by (webhook) (tremula_webhook_failing_seconds) > 900
        labels: {severity: ticket}
        annotations:
          summary: "webhook {{ $labels.webhook }} has been failing for more than 15 minutes"
          description: "`cluster webhook deliveries {{ $labels.webhook }}` shows the receiver's responses."
          runbook: "cluster docs guides/webhooks"
      - alert: TremulaWebhookDisabled
        expr: max by (webhook) (tremula_webhook_disabled) > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "webhook {{ $labels.webhook }} is disabled, and its events are waiting"
          description: "`cluster hook info {{ $labels.webhook }}` shows why. `cluster webhook enable` resumes it."
          runbook: "cluster docs guides/webhooks"
