"""Transactions: calls of several entities that take effect together or not at all.

``docs/explanation/transactions.md`` explains the protocol and why it is safe. Start with ``participant.py``.

- ``api``: ``atomically``, which combines calls into one call.
- ``transact``: runs a function that reads first, on top of such a call. ``function_run``: one run of that function.
  ``checks``: its reads as requests. ``anchors``: its idempotency key. ``advice``: its warnings.
- ``coordinator``: runs a transaction for its caller. It chooses the order of the entities, and retries.
- ``participant``: the protocol at one entity. ``work``: runs its handlers. ``rollback``: undoes them.
- ``reader``: the protocol at an entity that is only read. ``hop_handlers``: chooses between the two.
- ``hops``: the call that carries a transaction from one entity to the next, and its reply.
- ``order``: the order of the entities, in which the busiest comes last. ``holds``: a node's held entities.
- ``convoy``: transactions on the same busy entities that share one trip, and their fates. ``convoy_participant``: a
  convoy at one entity. ``departures``: sends convoys. ``lanes``: groups them.
- ``promises``: the appends of held entities, and their completion after a crash.
- ``records``: the stored description of a transaction, for the code that reads the journal.
- ``shares``: looks up one entity's part of a stored transaction. ``verifying``: checks a whole journal.
- ``losses``: the records that a fail-over has lost, for ``actorkit journal diff``.
- ``history``: finds a stored transaction's events at all its entities, to show them.
"""
