"""Sharded actors: actors that may await, and have an address in the cluster. They may have a stored state.

An instance lives on the owner of its id's shard. Its calls travel like those of entities, through
``actorkit.sharding``. Start reading at ``actor``, and then at ``host``.

- ``actor``: ``ShardedActor``, the base class. ``activation`` has what belongs to one instance, such as its timers.
- ``declaration``: the checked form of a class. ``registry`` finds the classes by name.
- ``stored_state``: an instance's loads and saves. ``keeper`` is the entity that stores them.
- ``unsaved_reminders``: the reminders that an instance has set or cancelled since its last save.
- ``reminders``: the stored form of a reminder, and the turn that runs it.
- ``host``: the table of a node's actors, which takes their calls from the region.
- ``cell``: the mailbox of one id, and the life of its instances.
- ``turn``: one run of the user's code, which can be cancelled or abandoned.
- ``moves``: stops a shard's actors before the shard is handed off.
- ``cycles``: finds actors that wait for each other. ``remote_cycles`` follows their calls across nodes.
- ``following``: the followers of queries. ``feeds`` is the owner's side, and ``publishing`` the instance's.
- ``fences``: gets the instances' fencing tokens from the journal.
- ``counts``: what metrics and the console show.
- ``settings``: ``ShardedSettings``.
"""

from actorkit.sharded.actor import ShardedActor as ShardedActor
