"""The cost of schedules."""
