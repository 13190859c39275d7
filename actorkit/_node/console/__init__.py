"""The web console: pages that show what ``actorkit._node.admin`` returns, rendered on the server.

Start reading at ``app.py``. A node imports this package in a thread, when its console gets its first request.
"""
