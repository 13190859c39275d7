"""Sharding: which node owns an entity, and how a call reaches it.

Start reading at `region`, which connects shard ownership (`placement`, `leases`, `handoff`), routing (`routing`,
`router`, `incoming`) and the active entities (`entities`).
"""
