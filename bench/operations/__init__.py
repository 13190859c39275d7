"""The console, tracing and ``actorkit diff``."""
