"""The capacity service beside the same service in plain SQL, over HTTP.

Start with ``measuring.py``. ``loads.py`` has the requests and the ledger of their answers, ``client.py`` sends them,
and ``deployments.py`` runs the processes that answer. ``sides.py`` lists the rows of the comparison.
"""
