"""The parts of a release that could not be kept: patterns of the surface check's output, each with its replacement.

Only 0.1.0 has lost any, because its successor was released without them. Do not add to this list: deprecate instead.
"""


def _gone(path):
    return rf"name actorkit[\w.]*:({path}): is gone"


def _parameters(path, names):
    return rf"name actorkit[\w.]*:({path}): the (new )?parameter ({names}) (is|has) .*"


def _metric(names):
    return rf"metric service actorkit_({names}): is gone"


_STORES = "(MemoryJournal|SqliteJournal|Store|SnapshotStore|Journal)"

RETIRED = {
    "0.1.0": {
        # The HTTP gateway.
        r"name actorkit\.gateway[\w.]*:\w+: is gone": "aiohttp or FastAPI, actorkit.problems, and the operations port",
        # Calls between entities that wait for a reply.
        _gone(r"Calling|(Given|Outcome)\.(calling|prepare)"): "self.send(...), tested with .sends(to(...))",
        _gone(r"ActorSystem\.singletons"): "an entity with a fixed id and a reminder",
        # Membership by gossip.
        _gone("DowningLease|JournalDowningLease|MESSAGES|Messenger|Sender"): "membership in the journal",
        _gone(
            r"Cluster\.(downed|event_counts|events|join|majority|peer_connected|peer_lost|sent|unsent)"
        ): "ActorSystem.members, follow_members() and ready",
        _parameters("Cluster", "messenger|seeds|roles|weight|store|lease|resolve|remoting|fatal"): "ActorSystem(...)",
        r"name actorkit\.cluster:Cluster\.start: has changed from async function to function": "ActorSystem.start()",
        _gone(r"Member\.(accusers|gone_s|store|version)"): "Member.status and Member.reachable",
        _parameters(
            "Member", "roles|weight|status|version|reachability|accusers|gone_s|store"
        ): "Member(node, address, status=, owns=, labels=, reachable=)",
        _parameters("Remoting", "cluster"): "the journal's secret, which tells clusters apart",
        _gone(r"Remoting\.disconnect"): "Remoting.stop(); connections follow membership",
        _metric("cluster_events_total"): "actorkit_cluster_changes_total",
        _metric("cluster_(sent|unsent)_messages_total"): "the actorkit_remoting_* counters",
        _metric("cluster_suspected_members"): "actorkit_cluster_unreachable_members",
        # Leases for single shards.
        _gone(rf"LeaseStore|{_STORES}\.(claim|renew|identity)"): "the membership methods of Store, and Store.secret",
        _gone(r"(Held|ShardStatus)\.remaining_s"): "ActorSystem.members",
        _parameters("Held|ShardStatus", "remaining_s"): "the same call without it",
        _parameters(rf"{_STORES}\.acquire|SimulatedStore\.steal", "duration_s"): "ClusterSettings.lease_s",
        _parameters("SimulatedStore", "lease_s"): "ClusterSettings.lease_s",
        _gone(r"SteppedClock|(JournalSpec|JournalCrashSpec|StoreSpec)\.clock"): "a make fixture that takes no clock",
        _metric("sharding_(handovers|takeovers)_total"): "actorkit_sharding_acquisitions_total, which is their sum",
        _metric("sharding_shards phase=(released|releasing|undoing)"): "phase=draining",
        _metric("sharding_singletons"): "actorkit_messages_delivered_total",
        # The rest of the store protocol, and the read model's documents.
        _gone(rf"CursorStore|{_STORES}\.(load|save)_cursor"): "actorkit.projection, which keeps its own cursors",
        _parameters(rf"{_STORES}\.delete_snapshots", "stream|name"): "the same argument, passed by position",
        _metric("readmodel_(replaced_values|rewrites_total)"): "actorkit_readmodel_document_bytes",
        # Internals of the runtime and the simulator that were exported.
        _gone(r"Turn|current_turn|LogFields|(Actor|Probe)\.new_turn"): "self.context and actorkit.logs.add_context",
        _gone("Deadlines|Expirable"): "deadline_s= of ask() and send()",
        _gone(r"ActorRef\.cell|ActorRuntime\.(forget|variables)"): "ActorRef's methods, spawn() and stop()",
        _gone(r"Timers\.(is_stale|take)"): "Timers.is_active()",
        _parameters("ActorContext|ActorRef|Timers", "cell|system|mailbox|deliver|put|withdraw"): "spawn() makes them",
        _parameters(r"ActorRuntime\.spawn", "under"): "context.spawn() of the parent",
        _parameters(r"(Rejected|IdempotencyKeyReused)\.rebuild", "reason|details|attributes"): "passing by position",
        _parameters("Outcome", "request|call"): "given(...).when(...)",
        _parameters("Node", "world|name|settings|seed|store|network|trace"): "World.add_nodes()",
        _gone(r"(Client|SimulatedClient)\.call"): "get(cls, id) and a call on the reference",
        _gone(r"SimulatedLoop\.(escaped|note_cancelled)"): "World.run(), which raises SimulationEscape",
    },
}
