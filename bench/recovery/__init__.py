"""Start-up, activation, recovery and fail-over."""
