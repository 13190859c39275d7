"""Entities: how they are declared, called, activated, recovered and deduplicated.

Start with ``handling/entity.py``, then read ``decision.py`` and ``handling/output_gate.py``. A command passes them in
that order. The package knows nothing of workflows, limits or schedules. Those are built-in entities, which use
``extension``. ``actorkit._base.serialization`` encodes the values, and ``actorkit.sharding`` routes the calls.

The API, which ``actorkit`` exports:

- ``actor``: ``PersistentActor``. ``context``: the type of its ``self.context``.
- ``state_actor``: ``StateActor``, which stores only its latest state, with ``state_records`` and ``newer_fields``.
- ``commands``: ``@command``, ``@query`` and references. ``events``: ``Event``. ``state``: ``State`` and ``@applies``.
- ``published``, ``indexes``: values for the read model. ``history``: past states and events. ``settings``: the limits.
- ``stored_timers``: fires the repeating timers that earlier releases have stored.

What that API is built on:

- ``declaration``: ``EntityType``, the checked form of an entity class.
- ``attributes``: the attributes of an instance in which a handler must keep no data.
- ``calls``: ``Call`` and its progress. ``kinds``: the kinds of call. ``messages``: deliveries of messages.
- ``failures``: the errors of calls, as other nodes receive them. ``records``: a command's stored metadata and outcome.
- ``decision``: the results of one handler. ``reminders``: their due times.
- ``call_context``: the values that travel with a call.
- ``housekeeping``: helpers for the commands of built-in entities.
- ``keeper_names``: the type name under which a sharded actor's state is stored.

The subpackages. Each imports only those below it:

- ``activating``: starts entities, and starts them again after a failure.
- ``handling``: runs the calls of an active entity, and holds their answers until they are durable.
- ``recovering``: gets a state back from the journal, a snapshot or an undo log.
- ``checks``: finds programs that do not fit their stored events, and states that differ from them.
- ``extension``: what built-in entities and retention add to a commit.

These three import nothing else from this package:

- ``user_code``: reads the source and bytecode of users' classes.
- ``overload``: refuses calls that a node cannot answer in time.
- ``erasure``: the ``Vault``, whose keys make personal data erasable.
"""
