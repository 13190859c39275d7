"""Budgets for what the common operations cost. ``scenarios`` has the operations, and ``counting`` counts their costs.

``make costs`` prints the costs beside the budgets in ``budgets.json``, and ``make budgets`` rewrites that file.
"""
