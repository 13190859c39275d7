"""Entities: how they are declared, called, activated, recovered and deduplicated.

Start with ``entity.py``, then read ``decision.py`` and ``output_gate.py``. A command passes them in that order. The
package knows nothing of workflows, limits or schedules. Those are built-in entities, which use the extension points
below. ``actorkit.serialization`` encodes the values, and ``actorkit.sharding`` routes the calls.

The API, which ``actorkit`` exports:

- ``actor``: ``PersistentActor``. ``context``: the type of its ``self.context``.
- ``state_actor``: ``StateActor``, which stores only its latest state, with ``state_records`` and ``newer_fields``.
- ``commands``: ``@command``, ``@query`` and references. ``events``: ``Event``. ``state``: ``State`` and ``@applies``.
- ``published``, ``indexes``: values for the read model. ``history``: past states and events. ``settings``: the limits.
- ``deprecated_context``, ``deprecated_declarations``: the API of earlier releases.

Declarations:

- ``declaration``: ``EntityType``, the checked form of an entity class.
- ``known_schemas``, ``pending``: the checks at start against the stored events and the pending messages.

Handling a call:

- ``calls``: ``Call`` and its progress. ``kinds``: the kinds of call. ``messages``: deliveries of messages.
- ``failures``: the errors of calls, as other nodes receive them.
- ``entity``: one activation, which runs handlers in order. ``decision``: the results of one handler.
- ``appends``: from a decision to an ``Append``. ``records``: its metadata. ``stamps``: the hybrid logical clock.
- ``direct_changes``: catches handlers that change the state without an event. ``audit``: finds the rest later.
- ``reminders``: their due times.
- ``output_gate``: holds answers until they are durable.
- ``deduplication``: answers repeated calls, with ``keys``, ``key_filter``, ``key_reads`` and ``resent_calls``.
- ``services``: the objects that all entities share. ``ownership``: an entity's view of its shard.

Activation and failure:

- ``activation``: starts entities. ``recovery``: rebuilds a state from the journal.
- ``warm_states``: the states that a shard's next owner loads before the hand-off.
- ``undo_log``: reverses the events of a failed or aborted call. ``undo_policy`` decides when.
- ``reconciliation``: sorts out the held answers after a failed commit or handler. ``kept_state``: spares the recovery.
- ``snapshots``, ``snapshot_writer``: snapshots and their storing. ``snapshot_audit``: removes wrong ones.
- ``slices``, ``slice_types``: the encoding of large snapshots.

Extension points and retention:

- ``attachments``: more data in a command's commit. ``fencing``: calls that are valid only for one owner of a shard.
- ``EntityServices.provided`` and ``PersistentActor.__preload__``: services and reads for built-in entities.
- ``stream_starts``: deletions and checkpoints. ``features``: turns them on in the journal. ``housekeeping``: helpers.
"""
