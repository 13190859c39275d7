"""The capacity service and the generated API over HTTP."""
