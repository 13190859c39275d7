"""Commands on PostgreSQL: speed, cost, standbys and partitions."""
