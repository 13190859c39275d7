"""One program per peer. Each runs in its peer's environment, and ``harness.py`` connects it to the comparison.

A command program takes units from a stock or rejects the command, stores that, and replies after the commit. A workflow
program runs three steps in sequence, each of which adds one to a number.
"""
