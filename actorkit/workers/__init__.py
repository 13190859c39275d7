"""Worker pools: steps that run in other processes than the node that owns their run.

A pool's entity decides where a step runs. The run's node then sends the step straight to that worker.

1. Each attempt has a *ticket*, whose id follows from the run's stored history. The run passes it to the pool's
   ``enter``. A run whose steps are all queued is passivated.
2. The pool *places* the ticket on a worker, and then calls the run's ``placed``. It repeats that call for as long as
   the placement lasts, and drops a ticket that the run does not know.
3. The run sends ``Attach``. The worker starts each placement once, and answers with a ``Report`` of its parts, progress
   and end. A new owner of the run repeats steps 1 and 3, and so finds the same attempt.
4. The commit that stores the attempt's end also sends ``leave`` to the pool. If that commit ends the run with a result,
   the node instead calls ``leave`` afterwards, for many runs at once. Step 2 makes up for a call that is lost.
5. The worker calls ``sync`` every second. It keeps the attempts and results that the pool lists, and stops the others.
   If a run gives up a running attempt, as by ``terminate``, the pool counts it until a ``sync`` says that it has ended.

The run's side is ``workflow.runner.pooled_step``, and the messages are in ``workflow.attempt.pools``. Here are:

- the API: ``declaration`` (``Workers``), ``worker`` (``Worker``) and ``listing``;
- the pool: its ``entity`` and ``state``, the order of its ``backlog``, and the ``monitor`` that watches its workers;
- the worker: its ``placements``, the ``service`` that syncs them, and the ``slots`` that run them.
"""

from actorkit.workers.declaration import Workers
from actorkit.workers.listing import PoolKey, PoolStatus, PoolStep, UnservedStep, WorkerStatus, list_pools, read_pool
from actorkit.workers.worker import Worker

__all__ = [
    "PoolKey",
    "PoolStatus",
    "PoolStep",
    "UnservedStep",
    "Worker",
    "WorkerStatus",
    "Workers",
    "list_pools",
    "read_pool",
]
