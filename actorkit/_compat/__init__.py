"""Names and arguments of earlier releases. Each one emits a ``DeprecationWarning`` that names its replacement.

``docs/how-to/upgrade-actorkit.md`` lists them for users.
Start reading at ``install``, which the ``actorkit`` package imports.
It attaches the deprecated members to the current classes, so those classes stay free of them and type checkers report
their use. The core imports only ``declarations``, ``effects`` and ``settings``, which import no other package.

The testing kit and the command line are imported on demand, so each has its own ``_compat`` module.
"""
