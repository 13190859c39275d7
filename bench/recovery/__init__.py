"""The activation of many entities, and a database's fail-over."""
