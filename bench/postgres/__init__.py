"""The cost of partitions and of idempotency keys on PostgreSQL."""
