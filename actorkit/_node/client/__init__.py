"""A synchronous client, for Django, Flask, Celery and scripts.

`client.py` has the API. `sessions.py` runs an `ActorSystem` on a thread, and handles idleness, fork and exit.
`sending.py` writes a call into the SQL inbox.
"""

from actorkit._node.client.client import Client as Client
