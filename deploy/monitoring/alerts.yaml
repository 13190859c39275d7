# Prometheus alert rules for actorkit. Add this file to rule_files, and adjust the thresholds to your service.
#
# increase() misses what a counter has counted before its first scrape. So a rule that must notice a single failure also
# looks at the counter's value while the node is new.
groups:
  - name: actorkit-nodes
    rules:
      - alert: ActorkitNodeDown
        # Scrapes that fail now and then count too, because each one resets the "for" of the node's other alerts.
        expr: >-
          (up == 0 or changes(up[10m]) > 5)
          and on (job, instance) (up{job="actorkit"} or last_over_time(actorkit_cluster_valid[1d]))
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}."
          description: The node is down, hangs or rejects the token. Prometheus' page of targets has the error.
      - alert: ActorkitNoMetrics
        expr: >-
          (max by (job) (last_over_time(actorkit_cluster_valid[1h])) unless max by (job) (actorkit_cluster_valid))
          or on () absent(actorkit_cluster_valid)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: No node reports metrics, so the other alerts cannot fire.
          description: Check that nodes are running, and that Prometheus finds them and has their token.
      - alert: ActorkitNodeRestarting
        expr: resets(actorkit_uptime_seconds[15m]) >= 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has restarted {{ $value }} times in 15 minutes."
          description: Read the end of its previous log, and check its memory limit.
      - alert: ActorkitNodeNotReady
        expr: actorkit_ready == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is not ready."
          description: Its route /health/ready gives the reason.

  - name: actorkit-cluster
    rules:
      - alert: ActorkitJournalUnreachable
        expr: actorkit_cluster_valid == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot renew its membership."
          description: Check the node's connection to the journal's database.
      - alert: ActorkitCommitsFailing
        expr: increase(actorkit_journal_failed_batches_total[4m]) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Commits on {{ $labels.instance }} keep failing."
          description: Check the database's log, its free space and its locks.
      - alert: ActorkitJournalReadsFailing
        expr: actorkit_journal_reads_failing == 1 and actorkit_cluster_valid == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is a member, but cannot read the journal."
          description: The log event operations.journal_not_read has the cause.
      - alert: ActorkitArchiveUnreadable
        expr: >-
          increase(actorkit_archive_read_failures_total[10m]) > 0
          or (actorkit_archive_read_failures_total > 0 and actorkit_uptime_seconds < 600)
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has failed to read the archive."
          description: Check the node's access to the archive's directory or bucket. Its log has the cause.
      - alert: ActorkitStandbyMissing
        expr: actorkit_journal_standby_required == 1 and actorkit_journal_standbys == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The journal requires a synchronous standby and has none, so commits fail.
          description: Reconnect the standby.
      - alert: ActorkitPartitionDown
        expr: count by (job, partition) (actorkit_partition_up == 0)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Partition {{ $labels.partition }} does not answer {{ $value }} of the nodes."
          description: Check its server, or promote its standby. The log event partition.unavailable has the cause.
      - alert: ActorkitPartitionNotWritable
        expr: count by (job, partition) (actorkit_partition_writable == 0 and actorkit_partition_up == 1)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Partition {{ $labels.partition }} answers, but cannot commit."
          description: Check its synchronous standby. A node's route /health/ready gives the cause.
      - alert: ActorkitShardsUnserved
        expr: actorkit_sharding_shards{phase="wanted"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is waiting for {{ $value }} shards."
          description: A stalled node may own them, or the journal refuses them. Run `actorkit shards`.
      - alert: ActorkitMemberUnreachable
        expr: actorkit_cluster_unreachable_members > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no connection to {{ $value }} members."
          description: Run `actorkit members`, and check the network between the nodes.
      - alert: ActorkitTaskNotRunning
        expr: >-
          max by (job, task) (last_over_time(actorkit_cluster_task_running[1h]))
          unless on (job, task) actorkit_cluster_task_running == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "No node runs the task {{ $labels.task }}."
          description: It fails on each node that lists it, or no running node lists it any more.
      - alert: ActorkitTaskFailing
        expr: sum by (job, task) (increase(actorkit_cluster_task_restarts_total[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The task {{ $labels.task }} keeps restarting."
          description: The log events cluster.task_failed and cluster.task_restarting have the cause.
      - alert: ActorkitReadModelBehind
        expr: actorkit_readmodel_lag_seconds > 2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Views on {{ $labels.instance }} are {{ $value | humanizeDuration }} behind."
          description: Check the node's load and its connections to the other nodes.
      - alert: ActorkitViewsIncomplete
        expr: actorkit_readmodel_complete == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Views on {{ $labels.instance }} lack entities."
          description: The log events readmodel.stream_skipped, readmodel.values_differ and readmodel.not_read have the cause.

  - name: actorkit-commands
    rules:
      - alert: ActorkitSlowCommits
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le)
          (rate(actorkit_journal_commit_duration_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The 99th percentile of commits on {{ $labels.instance }} is {{ $value | humanizeDuration }}."
          description: Check the disk or the database of the journal.
      - alert: ActorkitSlowCommands
        expr: >-
          histogram_quantile(0.99, sum by (job, le)
          (rate(actorkit_entity_command_duration_seconds_bucket[5m]))) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The 99th percentile of commands is {{ $value | humanizeDuration }}."
          description: If commits are fast, look for an overloaded node or slow recoveries.
      - alert: ActorkitHandlerFailures
        expr: >-
          increase(actorkit_entity_handler_failures_total[10m]) > 0
          or (actorkit_entity_handler_failures_total > 0 and actorkit_uptime_seconds < 600)
        labels: {severity: warning}
        annotations:
          summary: "Handlers on {{ $labels.instance }} raise exceptions."
          description: The log event entity.handler_failed has the traceback.
      - alert: ActorkitRecoveryFailures
        expr: >-
          increase(actorkit_entity_recovery_failures_total[10m]) > 0
          or (actorkit_entity_recovery_failures_total > 0 and actorkit_uptime_seconds < 600)
        labels: {severity: critical}
        annotations:
          summary: "Entities on {{ $labels.instance }} cannot be activated."
          description: The log event entity.recovery_failed names the entity and the cause.
      - alert: ActorkitEntitiesBlocked
        expr: actorkit_transaction_blocked_entities > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot store a committed transaction at {{ $value }} entities."
          description: These entities take no calls. The console's overview names each with the cause.

  - name: actorkit-backlog
    rules:
      - alert: ActorkitMessagesDeadLettered
        expr: >-
          max by (job) (actorkit_messages_dead_letters > 0)
          or sum by (job) (increase(actorkit_entity_messages_refused_total[10m]) > 0)
        labels: {severity: warning}
        annotations:
          summary: An entity has rejected a message or a reminder.
          description: Run `actorkit messages list`, then retry or drop each message.
      - alert: ActorkitDeliveriesFailing
        # Retries back off to an hour, so the rate alone goes silent.
        expr: actorkit_messages_failing > 0 or rate(actorkit_messages_failed_total[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Deliveries from {{ $labels.instance }} keep failing."
          description: The log event courier.not_delivered names the receiver and the cause.
      - alert: ActorkitMessagesLate
        expr: histogram_quantile(0.9, sum by (job, le) (rate(actorkit_messages_delay_seconds_bucket[5m]))) > 30
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Messages and reminders are handled {{ $value | humanizeDuration }} late."
          description: More of them come due than the cluster handles. Add nodes.
      - alert: ActorkitRunsHeld
        expr: max by (job) (actorkit_runs_held) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} workflow runs are held."
          description: Run `actorkit runs --held`, and deploy a fix.
      - alert: ActorkitStepsFailing
        expr: max by (job) (actorkit_runs_failing) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} workflow runs have a step that has failed for over a minute."
          description: Run `actorkit runs --failing`, which shows each step and its error.
      - alert: ActorkitRunsStuck
        expr: max by (job) (actorkit_runs_newly_stuck) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} workflow runs have ended in the last hour without all their compensations."
          description: Run `actorkit runs --phase stuck`, repair their effects, and close them with `actorkit runs close`.
      - alert: ActorkitRetentionFailing
        expr: actorkit_retention_failing > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Retention fails on {{ $labels.instance }}, so the journal keeps growing."
          description: The log events retention.interrupted, retention.failed and retention.postponed have the cause.

  # One node reports each pool. max() keeps an alert going when the pool moves to another node.
  - name: actorkit-pools
    rules:
      - alert: ActorkitStepsUnserved
        expr: max by (job, pool) (actorkit_pool_unserved) > 0
        # Longer than a worker takes to start, if the pool scales from zero.
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} steps wait in pool {{ $labels.pool }}, and no worker can run them."
          description: Run `actorkit workers`, and start a worker that has these steps.
      - alert: ActorkitPoolBacklogOld
        expr: max by (job, pool) (actorkit_pool_oldest_wait_seconds) > 600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A step has waited {{ $value | humanizeDuration }} for a slot of pool {{ $labels.pool }}."
          description: Run `actorkit workers`. Add workers if all slots are busy. Otherwise check the pool's rules.

  - name: actorkit-projections
    rules:
      - alert: ActorkitProjectionStopped
        expr: max by (job, projection, reason) (actorkit_projection_stopped) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Projection {{ $labels.projection }} has stopped ({{ $labels.reason }})."
          description: Run `actorkit projection list`.
      - alert: ActorkitProjectionDeadLetters
        expr: max by (job, projection) (actorkit_projection_put_aside) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Projection {{ $labels.projection }} has {{ $value }} dead letters."
          description: Run `actorkit dead-letters list`.
      - alert: ActorkitProjectionChanged
        expr: max by (job, projection) (actorkit_projection_handlers_changed) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The handlers of projection {{ $labels.projection }} have changed without a new version."
          description: Earlier rows may differ. `actorkit projection list` names the events and the remedies.
      - alert: ActorkitProjectionBehind
        expr: max by (job, projection) (actorkit_projection_lag_seconds) > 60
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Projection {{ $labels.projection }} is {{ $value | humanizeDuration }} behind."
          description: This is expected during a rebuild or a pause. Otherwise, `actorkit projection list` has the cause.
      - alert: ActorkitTableDiffers
        expr: actorkit_verified_differences > 0
        labels: {severity: warning}
        annotations:
          summary: "Table {{ $labels.table }} differs from the journal in {{ $value }} rows."
          description: The output of `actorkit projection verify` lists the rows.
      - alert: ActorkitVerificationFailing
        expr: actorkit_verified_failed == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Table {{ $labels.table }} cannot be compared with the journal."
          description: The output of `actorkit projection verify` has the cause.
