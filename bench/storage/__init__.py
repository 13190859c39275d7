"""The cost of entities with ``keep``."""
