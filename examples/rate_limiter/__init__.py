"""A rate limit in memory and a durable monthly quota, for each API key. Start reading in limits.py."""
