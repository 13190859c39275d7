"""actorkit and its peers, measured side by side: ``make compare``. Start reading at ``__main__.py``."""
