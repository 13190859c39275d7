"""Runs the service as a process: options, start and shutdown. Start reading at ``node``."""
