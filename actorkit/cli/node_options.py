"""The settings reader and the server of `actorkit node`, for a node command of your own with further `click` options.

The capacity service's `node` command is built from these parts. Without options of your own, use `system_from_config`.
"""

from actorkit._util.redaction import shown
from actorkit._util.stray_text import variable
from actorkit.cli.config import placed
from actorkit.cli.config_file import ConfigError
from actorkit.cli.config_options import env_option
from actorkit.cli.member_config import MemberCommand, member_config_option, place_of, unknown_variables
from actorkit.cli.node import serve_api
from actorkit.cli.serving import check_http, check_journal, member_options, pop_member_options, report_checked
from actorkit.remoting.security import host_and_port

__all__ = [
    "ConfigError",
    "MemberCommand",
    "check_http",
    "check_journal",
    "env_option",
    "host_and_port",
    "member_config_option",
    "member_options",
    "place_of",
    "placed",
    "pop_member_options",
    "report_checked",
    "serve_api",
    "shown",
    "unknown_variables",
    "variable",
]
