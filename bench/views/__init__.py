"""The memory, the delay and the ceiling of replicated views."""
