"""The rule of workflows as a test: a workflow function behaves as it would under plain asyncio.

``programs`` describes workflow functions as data and executes them. ``scenarios`` adds a timed script and faults, and
generates all three. ``reference`` runs a scenario on plain asyncio, with the pauses and requests of ``steering``.
``real`` runs it on actorkit, and ``comparison`` lists the differences.
``box_office`` forks orders from their steps, and judges them by an outside ledger.
"""
