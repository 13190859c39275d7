"""The journal: the durable log of events, with snapshots, pending messages, runs and cluster members beside it.

Start with ``protocols``, which defines what every store must do, and ``writer``, the group commit in front of it.
The stores are ``memory``, ``sqlite`` and ``postgres``; ``urls`` chooses one.
"""
