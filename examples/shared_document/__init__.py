"""A shared text document for Yjs clients. Start reading in document.py."""
