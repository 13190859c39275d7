"""Each module adds a charge."""
