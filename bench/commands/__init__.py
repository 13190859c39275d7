"""Throughput and latency of commands on one node."""
