"""Erasure of personal data by destroying its key (crypto-shredding). Needs the ``erasure`` extra.

`vault.py` has the API, `cipher.py` the format of a sealed value, and `database.py` the access to SQLite and PostgreSQL.
"""

from actorkit.persistence.erasure.vault import Erasure as Erasure
from actorkit.persistence.erasure.vault import Vault as Vault
