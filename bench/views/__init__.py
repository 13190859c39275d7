"""Replicated views and event followers."""
