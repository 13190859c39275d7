"""Refuses the settings that release 0.11.0 still had. An unknown variable would only be logged."""

import os
from collections.abc import Mapping
from typing import Final

from actorkit.cli.config_file import COMMAND_TABLES, ConfigError, Given, Key, variable_of

_NAMES: Final = {
    "actors": "turn_messages dead_letters_kept",
    "cluster": "announce_s clock_rate_error patience_s",
    "persistence": """
        convoys keys_in_memory keys_in_memory_max_bytes keys_of_all_max_bytes openings_max recoveries_max
        recovery_page_events snapshot_after_recovery_s snapshots_keep snapshots_max_waiting
    """,
    "postgres": "idle_timeout_s lock_directory lock_timeout_s long_timeout_s replay_max_bytes streams_cached_max",
    "postgres.archive": "cache_max_bytes reads_max",
    "projection": "again_s letters_max poll_s",
    "readmodel": "adoption_wait_s answer_timeout_s batch_bytes position_s round_peers",
    "remoting": """
        backoff_max_s backoff_min_s connect_burst connect_rate_per_s connect_timeout_s connections_max
        handshake_timeout_s heartbeat_s link_buffer_bytes stalled_max_s unauthenticated_max
    """,
    "remoting.wire": "batch_max_bytes depth_max",
    "sharding": """
        acquire_retry_s acquire_timeout_s delivery_deadline_s due_poll_s follow_poll_s handoff_confirm_s handoff_drain_s
        handoffs_max inbox_poll_s redelivery_first_s redelivery_max_s remote_margin_s
    """,
    "sqlite": """
        cache_max_kib checkpoint_pages gate_max_s process_after_appends replay_max_bytes streams_cached_max
        truncate_timeout_s wal_max_bytes
    """,
    "sqlite.archive": "cache_max_bytes reads_max",
    "workflows": "linger_s retry_first_s retry_max_s runs_max waiting_in_memory_max",
    "writer": "batch_max_appends batch_max_bytes close_timeout_s overdue_max_batches",
}
REMOVED: Final[frozenset[Key]] = frozenset(
    (*table.split("."), name) for table, names in _NAMES.items() for name in names.split()
)
_LOCKS: Final = ("postgres", "lock_directory")


def refuse_removed(entries: Mapping[Key, Given]) -> None:
    """Raise ``ConfigError`` with the places of all removed settings in a file's entries and in the environment."""
    places: dict[str, Key] = {}
    for key, given in entries.items():
        if key[0] in COMMAND_TABLES:
            key = key[1:]
        if key in REMOVED:
            places[given.place] = key
    for key in sorted(REMOVED):
        value = os.environ.get(variable_of(key))
        # An empty variable counts as unset, but this one has turned the lock files off.
        if value or (value == "" and key == _LOCKS):
            places[variable_of(key)] = key
    if not places:
        return
    advice = "Remove each of them."
    if _LOCKS in places.values():
        advice += " Put the value of postgres.lock_directory into the variable ACTORKIT_LOCK_DIRECTORY."
    raise ConfigError(f"These are no longer settings: {'; '.join(places)}. {advice}")
