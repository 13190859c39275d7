# Runs a standby of the server in the first argument, as HOST:PORT. The first start copies that server.
set -eu
if [ ! -d "$PGDATA" ]; then
    # An interrupted copy must not start as a second primary.
    rm -rf "$PGDATA.new"
    pg_basebackup --dbname "postgresql://$1?application_name=standby" --pgdata "$PGDATA.new" \
        --write-recovery-conf --checkpoint fast
    mv "$PGDATA.new" "$PGDATA"
fi
exec postgres
