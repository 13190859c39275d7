"""The intended breaks since the previous release. Empty this list when you record a release.

Each key quotes the changelog's line that has the upgrade step. Its patterns match lines of the surface check.
"""

from actorkit.cli.removed_settings import REMOVED

_OF_API = ("catch_up_s", "depth_max", "heartbeat_s")
_SETTING = "|".join([*_OF_API, *(key[-1] for key in REMOVED)])

INTENDED = {
    "A setting exists only if the manual or an error names it": [
        rf"name [\w.]+:\w+Settings: the parameter ({_SETTING}) is gone",
        rf"name [\w.]+:\w+Settings\.({_SETTING}): is gone",
        rf"setting SystemSettings\.[\w.]+\.({_SETTING}): is gone",
    ],
    "Pass `handler_limit_s` and `supervision` to `ActorSettings` by keyword": [
        r"name [\w.]+:ActorSettings: the parameter (handler_limit_s|supervision) has moved",
    ],
    "`Member.lacks` is gone": [r"name [\w.]+:Member: the parameter lacks is gone"],
}
