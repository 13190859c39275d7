"""The details of CPython that actorkit relies on. Check them first on a new version of Python."""
