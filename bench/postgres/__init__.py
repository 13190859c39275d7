"""Commands on PostgreSQL: speed, cost, standbys and PgBouncer."""
