"""The identity of the code behind snapshots and views."""
