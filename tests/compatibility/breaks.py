"""The intended breaks since the previous release. Empty this list when you record a release.

Each key quotes the changelog's line that has the upgrade step. Its patterns match lines of the surface check.
"""


def _gone(path):
    return rf"name actorkit[\w.]*:({path}): is gone"


def _parameters(path, names):
    return rf"name actorkit[\w.]*:({path}): the parameter ({names}) is gone"


_CLUSTER = "probes|suspicion|gossip|joining|downing|stall_s|linger_s|events_max"
_PERSISTENCE = "handler_timeout_s|mailbox_max_calls|pending_max_answers|retry_window_s"
_SHARDING = (
    "lease_s|lease_renew_s|lease_renew_timeout_s|lease_acquire_timeout_s|clock_rate_error|ask_backoff_min_s"
    "|ask_backoff_max_s|singleton_retry_max_s"
)
_CONTEXT = (
    "call|cancel|caused|context_values|effects|encoded|ending|entity|events|every|failure|feature|has_decided"
    "|log_fields|made|nested_context|note|once|onward|over|reminders|reply|run|sends|settles|size_bytes|stored"
    "|stream_origin|system|time_us"
)
_WITHDRAWN = {
    "actor": "ActorRuntime",
    "clock": "SystemRandomness",
    "cluster": "Cluster",
    "errors": (
        "FrameError|MessageTooLarge|SimulationError|UndecodableEvent|UndecodableMessage|UnknownEvent"
        "|UnknownEventVersion|UnknownMessage|UpdateRefused|WireError"
    ),
    "journal.protocols": "KeptStore|Row",
    "journal.removal": "Gaps|gaps_in|gaps_of|last_records|newest_origin|removal_store",
    "logs": "current|here|logger",
    "remoting": "Connected|Disconnected|PROTOCOL_VERSIONS|Peer|PeerEvent|Remoting|RemotingCounters|Unreachable",
    "testing.simulation": (
        "Client|FaultKind|MachineClock|Network|Node|Process|SeededRandomness|SimulatedLoop|SimulatedStore|stream"
    ),
    "wire": r"\w+",
}
_INTERNAL_MEMBERS = (
    r"ActorSystem\.(clustering|entity_type|projection_engines|relay|runner|sharded|standby|started_s)"
    r"|Member\.(lacks|number|protocol|supports|unreached)|Workflow\.(beginning|body|reference|runs)"
    r"|World\.(add_nodes|complaints|did|heal_at_s|spawn|split_store|store|stores)"
    r"|\w+\.(event_downcaster|rebuild)|ActorRef\.mailbox|DeadLetters\.record|Timers\.close"
    r"|Projection\.tables|Table\.version_name|Given\.setting|SimulatedClient\.(keep|result)"
    r"|(ActorSystems|SimulatedClusters)\.report"
    r"|Durable\.(durable_sleep|external_event_waiter|get_durable_operation_backend|in_durable_context|wrap_run)"
)
_INTERNAL_CONSTRUCTORS = (
    "ActorRef|DeadLetters|Dependency|Derived|Given|Hold|LivePage|Query|Received|Run|RunReference|SimulatedClient"
    "|SimulatedCluster|Then|Timers|Transaction|View|Workflow|Writes"
)

INTENDED = {
    "Every deprecated name, argument, flag, route and setting is gone": [
        r"cli actorkit (drain|members|shards)( --token-file: is gone|: --journal is now required)",
        r"cli actorkit (members|shards): took 0 to 1 arguments and takes 0 to 0",
        r"cli capacity_service node --(operator-tokens|secret-file|seeds): is gone",
        r"environment ACTORKIT_TOKEN_FILE: is gone",
        r"route service (GET|HEAD|POST) /(metrics|cluster/(members|shards|drain)): is gone",
        r"metric service .*: is gone",
        _gone(r"(Actor|Probe)\.(restarting|__init_subclass__)"),
        _gone(r"ActorContext\.(requeue|system)|Timers\.__len__"),
        _gone(r"ActorSystem\.(ask|cluster_events|courier|own_all_shards|singleton)"),
        _gone(r"Member\.(gone|reachability|roles|weight)|Status\.(DOWN|LEFT|gone)"),
        _gone(r"History\.merged|Then\.(and_when_timer|cancels_timer|starts_timer)"),
        _gone(rf"ClusterSettings\.({_CLUSTER})|ShardingSettings\.({_SHARDING})|NodeSettings\.(clustered|singletons)"),
        _parameters("ActorSystem", "singletons|cluster|on_downed"),
        _parameters(r"ActorSystems\.__call__|NodeSettings", "singletons|clustered"),
        _parameters("MemoryJournal|SqliteJournal|journal_from_url", "clock"),
        _parameters("ClusterSettings", _CLUSTER),
        _parameters("ShardingSettings", _SHARDING),
        rf"object context\.({_CONTEXT}): is gone",
        rf"setting SystemSettings\.(cluster\.({_CLUSTER})(\.\w+)?|sharding\.({_SHARDING})): is gone",
        rf"setting SystemSettings\.persistence\.({_PERSISTENCE}): is gone",
        r"setting SystemSettings\.readmodel\.(check_s|flush_alone_s|push_all_max|push_peers|relay_after_s): is gone",
    ],
    "The reference lists only what programs need": [
        *(rf"name actorkit\.{module}:({names}): is (gone|no longer public)" for module, names in _WITHDRAWN.items()),
        rf"name actorkit[\w.]*:({_INTERNAL_MEMBERS}): is no longer public",
        rf"name actorkit[\w.]*:({_INTERNAL_CONSTRUCTORS}): has no public constructor",
    ],
    "`NotJoined` and `HandshakeFailed` are gone": [_gone("NotJoined|HandshakeFailed")],
    "`audit_journal` and the checkers of views and limits are gone": [
        _gone("Reading|Seen|audit_journal|read_published|check_(acknowledged|converged|limits|seen|snapshots)")
    ],
    "`changes(after=...)` raises `InvalidCursor`": [r"name actorkit\.readmodel:Changes: .*"],
    "`WorkflowSettings.keys_by_arguments` is gone": [
        r"setting SystemSettings\.workflows\.keys_by_arguments: is gone",
    ],
    "`--pools` is gone": [r"cli capacity_service replay --pools: is gone"],
    "`operations_access` is gone": [
        _parameters("ActorSystem", "operations_access"),
        r"cli [\w ]+ --operations-access( \$ACTORKIT_OPERATIONS_ACCESS)?: is gone",
        r"environment ACTORKIT_OPERATIONS_ACCESS: is gone",
    ],
    "`newest_first` is gone": [_parameters(r"ActorSystem\.runs|RunListing", "newest_first")],
    "`actorkit.actor.Reason.MAILBOX_FULL` is gone": [_gone(r"Reason\.MAILBOX_FULL")],
    "`actorkit runs --older` is gone": [r"cli actorkit runs --older: is gone"],
    "`PersistenceSettings.compact_transactions` is gone": [
        r"setting SystemSettings\.persistence\.compact_transactions: is gone"
    ],
    "`convoys_by_default()` is never called": [_gone(r"MemoryJournal\.convoys_by_default")],
    "`actorkit.testing.journal_spec` and `journal_crash_spec` are gone": [
        r"name actorkit\.testing\.journal_(crash_)?spec:\w+: is gone"
    ],
    "`MemberCommand(is_lenient=True)` is gone": [
        _gone(r"MemberCommand\.is_lenient"),
        _parameters("MemberCommand", "is_lenient"),
    ],
}
