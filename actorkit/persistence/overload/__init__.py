"""Load control: which new work starts now, which waits, and which is refused. A node looks only at itself.

``docs/explanation/load-control.md`` follows one overload as a caller sees it. Start reading at ``shedding``.

- ``shedding``: the node's one queue of new work, and its one quota.
- ``backlog``: the order of that queue, and the rule for refusing.
- ``pace`` and ``commits``: the quota that the event loop allows, and the quota that the journal allows.
- ``transit``: how long a call from another node has waited on its way.
- ``hot_entities`` and ``admission``: the same rule for the queue of one entity, and for transactions.
- ``turns``: how handlers that become ready together are spread over turns of the loop.
- ``background``: how work for which no call waits gives way.
- ``retries``: the budget that keeps a client from feeding an overload.

This package knows nothing of entities or stores. ``work`` says what it needs of a call.
"""
