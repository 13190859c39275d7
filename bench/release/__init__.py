"""The CPU time of this tree against a release. ``__main__`` has the rounds, and ``subjects`` the measured processes."""
