"""A service that sells units of limited pools. Start reading at ``simple``, then ``entity`` and ``domain``."""
