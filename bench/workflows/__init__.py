"""Workflow steps, waiting runs, limits and schedules."""
