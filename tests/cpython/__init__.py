"""The details of CPython that actorkit relies on. ``make test-pythons`` runs these tests on each supported version."""
