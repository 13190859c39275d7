"""A synchronous client, for Django, Flask, Celery and scripts.

`client.py` has the API. `sessions.py` runs an `ActorSystem` on a thread, and handles idleness, fork and exit.
"""

from actorkit.client.client import Client as Client
