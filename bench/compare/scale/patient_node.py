"""The capacity service's command, for nodes that start at once and run in slow motion."""

import runpy

from actorkit import ClusterSettings, RemotingSettings

if __name__ == "__main__":
    ClusterSettings.patience_s = 120
    RemotingSettings.handshake_timeout_s = 20
    RemotingSettings.connect_timeout_s = 60
    runpy.run_module("examples.capacity_service", run_name="__main__", alter_sys=True)
