"""The archive and retention."""
