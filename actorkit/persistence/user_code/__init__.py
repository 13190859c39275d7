"""All of actorkit's reading of the user's source and bytecode. Start with ``entities``.

Reading code involves guesses, so its results may do only two things: say that code has changed, or choose between two
correct paths. They may select a check, but never fail a call or withhold a snapshot themselves. A node
reads its entities' code before it joins.

Whether code has changed:

- ``identity``: the hash of a state, a view or a projection's handler. It has two parts.
- ``used_code``: the statements that the code uses. ``read_values``: the plain values that it reads.
- ``plain_values``: looks into a value without running its code.
- ``sources``: the user's modules, and the versions of libraries. ``statements``: the syntax of one module.

When a program is complete:

- ``lazy_modules``: imports the lazily imported modules that may declare something.
- ``deferred``: declarations whose annotations name something that is defined later.

Whether a faster path is safe:

- ``instrumenting``: compiles the form of an ``@applies`` method that reports its changes to an undo log.
- ``purity``: code that may change a state where no undo log sees it. ``state_code``: the same for a whole type.
- ``read_only``: queries that cannot change the state of a ``StateActor``, and so need no copy of it.
- ``plain_changes``: handlers that plainly change the state, so that all of it must be watched.
- ``doubts``: ``@applies`` methods that may give another state in a replay, so that their events need a trial.
- ``ordering``, ``set_order``: code that may see the order of a dict, or of a set.
- ``hidden_values``: values that an undo cannot restore.

``bytecode`` has the facts that come from compiled code, and ``rejections`` finds the attributes of a rejection.
"""
