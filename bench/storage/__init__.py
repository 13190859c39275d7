"""The archive, retention and schema migration."""
