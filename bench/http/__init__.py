"""The capacity service over HTTP."""
