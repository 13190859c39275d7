"""The implementation of deprecated features that are too large to stand beside their replacement.

Nothing here changes another class or module. Each deprecation is declared where it applies, with the helpers in
``actorkit._util.deprecation``, and calls into this package.

- ``cluster``: ``ClusterNode``, and the events of ``ActorSystem.cluster_events()``.
- ``errors``: exceptions that are never raised.
- ``modules``: the modules that have no file in this release.
- ``singletons``: ``ActorSystem(singletons=...)``.
- ``system``: ``Message`` and ``ActorSystem.ask()``.
"""
