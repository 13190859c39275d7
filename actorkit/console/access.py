"""Moved."""

from actorkit.operations.sessions import SESSION_S, Session, Signer

__all__ = ["SESSION_S", "Session", "Signer"]
