"""The `actorkit` command, which runs nodes and inspects and operates a cluster. Start reading at `main.py`.

Commands find the cluster through its journal URL, so access to the journal grants operator rights. They exit with
status 0 on success, 1 on failure, and 2 on a usage error.
"""
