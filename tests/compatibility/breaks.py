"""The intended breaks since the previous release. Empty this list when you record a release.

Each key quotes the changelog's line that has the upgrade step. Its patterns match lines of the surface check.
"""

INTENDED = {
    "Only actorkit's own engines implement `Store`": [
        r"name actorkit\.journal\.\w+:(Memory|Postgres|Sqlite)Journal\.\w+: .*",
        r"name actorkit\.(journal\.(protocols|removal)|testing\.contract):.*",
    ],
}
