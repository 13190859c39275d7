"""Budgets for what the common operations cost. ``scenarios`` has the operations, and ``counting`` counts their costs.

``make costs`` prints the costs beside the budgets in ``budgets.json``, and ``make budgets`` rewrites that file.
``make costs COSTS_ARGS=--functions`` lists them by function, so that two commits can be compared.

The operations run in a process of their own, on virtual time and a journal in memory, so the machine's load has no
influence. Calls inside asyncio and the store are not counted, and each callback that is given to the loop counts as one
call. ``make bench`` measures what the counts leave out.
"""
