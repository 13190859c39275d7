"""Does a transfer of the wallet cost more in a larger cluster? ``python -m bench.cluster.simulated_transfers``

Clusters of more nodes than this machine has cores, in the simulation. It knows no processor time, so work is counted:
appends for a transfer, and how many more the busiest node has than the average one.
"""

import asyncio
from random import Random

from actorkit.testing import SimulatedClusters
from examples.wallet.domain import Wallet, transfer

WALLETS, CALLERS, EACH = 2_000, 100, 20


async def measure(clusters: SimulatedClusters, nodes: int) -> str:
    cluster, random = await clusters(Wallet, nodes=nodes, shards=256), Random(1)
    await asyncio.sleep(5)  # of the simulation's time, until the shards have their places

    async def deposit(caller: int) -> None:
        for number in range(caller, WALLETS, CALLERS):
            await cluster.get(Wallet, f"w{number}").deposit(1_000)

    async def move(caller: int) -> None:
        for number in range(EACH):
            payer, payee = random.sample(range(WALLETS), 2)
            await cluster.get(transfer, f"t-{caller}-{number}")(f"w{payer}", f"w{payee}", 1, "tcc")

    await asyncio.gather(*map(deposit, range(CALLERS)))
    before = {node: node.system.writer.appends for node in cluster.world.nodes}
    await asyncio.gather(*map(move, range(CALLERS)))
    appends = [node.system.writer.appends - count for node, count in before.items()]
    each, busiest = sum(appends) / (CALLERS * EACH), max(appends) * nodes / sum(appends)
    return f"{nodes} nodes: {each:.1f} appends a transfer; the busiest has {busiest:.2f} times the average"


if __name__ == "__main__":
    for nodes in (1, 4, 16):
        clusters = SimulatedClusters()
        print(clusters.run(measure(clusters, nodes)), flush=True)
