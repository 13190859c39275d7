# The postgres image runs this once, after it has created the database. As an option of the server, the second setting
# would make that creation wait forever for a standby.
echo "host replication $POSTGRES_USER all scram-sha-256" >> "$PGDATA/pg_hba.conf"
echo "synchronous_standby_names = 'standby'" >> "$PGDATA/postgresql.conf"
# A standby that was away can catch up on this much.
echo "wal_keep_size = 1GB" >> "$PGDATA/postgresql.conf"
