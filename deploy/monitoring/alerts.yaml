# Prometheus alert rules for actorkit. Add this file to rule_files, and adjust the thresholds to your service.
groups:
  - name: actorkit-cluster
    rules:
      - alert: ActorkitJournalUnreachable
        expr: actorkit_cluster_valid == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot renew its membership, so it serves no entities."
          description: Check the node's connection to the journal's database.
      - alert: ActorkitStandbyMissing
        expr: actorkit_journal_standby_required == 1 and actorkit_journal_standbys == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The journal requires a synchronous standby and has none, so commits fail.
          description: Reconnect the standby.
      - alert: ActorkitShardsUnserved
        expr: actorkit_sharding_shards{phase="wanted"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is waiting for {{ $value }} shards."
          description: A stalled node may own them. Run `actorkit shards`.
      - alert: ActorkitMemberUnreachable
        expr: actorkit_cluster_unreachable_members > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no connection to {{ $value }} members."
          description: Run `actorkit members`, and check the network between the nodes.
      - alert: ActorkitReadModelBehind
        expr: actorkit_readmodel_lag_seconds > 2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Views on {{ $labels.instance }} are {{ $value | humanizeDuration }} behind."
          description: Check the node's load and its connections to the other nodes.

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
        expr: increase(actorkit_entity_handler_failures_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Handlers on {{ $labels.instance }} raise exceptions."
          description: The log event entity.handler_failed has the traceback.
      - alert: ActorkitRecoveryFailures
        expr: increase(actorkit_entity_recovery_failures_total[10m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "Entities on {{ $labels.instance }} cannot be activated."
          description: The log event entity.recovery_failed names the entity and the cause.

  - name: actorkit-backlog
    rules:
      - alert: ActorkitMessagesDeadLettered
        expr: increase(actorkit_entity_messages_refused_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: An entity has rejected a message or a reminder.
          description: Run `actorkit messages list`.
      - alert: ActorkitDeliveriesFailing
        expr: rate(actorkit_messages_failed_total[5m]) > 0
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
      - alert: ActorkitProjectionBehind
        expr: max by (job, projection) (actorkit_projection_lag_seconds) > 60
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Projection {{ $labels.projection }} is {{ $value | humanizeDuration }} behind."
          description: This is expected during a rebuild. Otherwise, check the projection's database.
