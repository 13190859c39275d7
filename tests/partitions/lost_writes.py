"""Makes a simulated server lose writes."""


def lose_writes(server, length):
    """Promote a standby that has only the first ``length`` writes."""
    server.crash()
    server.disk.replicate()
    server.disk.promote(length - server.disk.length)
    server.start()
