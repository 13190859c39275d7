# Patroni 5 for an actorkit journal. The file is the same on all three servers; server.env holds what differs.
# docs/how-to/database-failover.md explains how to start it.
scope: actorkit

# Patroni copies this section into etcd when it creates the cluster. Change it later with `patronictl edit-config`.
bootstrap:
  dcs:
    # A leader that fails is replaced after `ttl` seconds. Patroni needs ttl >= 20 and
    # loop_wait + 2 * retry_timeout <= ttl.
    ttl: 20
    loop_wait: 2
    retry_timeout: 5
    # Every commit waits for one of the two standbys, and only a standby that has every commit is promoted.
    synchronous_mode: quorum
    synchronous_node_count: 1
    # Without a standby, commits wait. They are never acknowledged by the leader alone.
    synchronous_mode_strict: true
    # If PostgreSQL crashes on the leader, promote a standby instead of waiting for crash recovery.
    primary_start_timeout: 0
    # If etcd is down, the leader continues for as long as it reaches both standbys.
    failsafe_mode: true
    postgresql:
      use_pg_rewind: true
      use_slots: true
      parameters:
        synchronous_commit: "on"
        # A standby that stays away cannot fill the leader's disk. Beyond this limit it needs `patronictl reinit`.
        max_slot_wal_keep_size: 16GB
        # Reads with ?read_only=true are not cancelled by vacuum on the leader.
        hot_standby_feedback: "on"
  initdb:
    - encoding: UTF8
    - data-checksums

postgresql:
  authentication:
    superuser:
      username: postgres
    replication:
      username: replicator
  # For TLS, add the ssl_* parameters below and write hostssl here.
  pg_hba:
    - host replication replicator samenet scram-sha-256
    - host all all all scram-sha-256
  parameters:
    unix_socket_directories: ""
