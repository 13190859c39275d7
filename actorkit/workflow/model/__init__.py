"""The values and rules of workflows. Start with ``outcomes`` and ``state``.

- A run's events add up to its ``state``, and its entity exchanges ``messages``. ``observing`` notifies other entities.
- ``beginnings``, ``identity``, ``causes`` and ``replay_rules`` determine a run's arguments, keys, trace and replay.
- ``answers``, ``attributes``, ``queueing`` and ``step_names`` have the rules for requests, attributes, keys and names.
- ``follower`` is the interface for waiting for a run, and ``lineage`` tells whose child a run is.
- ``failures`` and ``rejections`` classify errors, and ``texts`` makes them storable.
"""
