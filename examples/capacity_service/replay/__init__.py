"""Replays real hotel bookings against the service, and checks every answer. Start reading at ``command``."""
