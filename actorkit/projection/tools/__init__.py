"""What an operator runs on a projection from outside.

- ``sinks``: moves the place of a sink. ``checking``: tells before a deploy whether a table would stop.
- ``watching``: shows the progress. ``verifying``, ``verifying_topics``: compare a table or a topic with the journal.
"""
