"""The command-line reference: every command that is not hidden. click's own layout varies between its versions."""

import inspect
from collections import Counter
from collections.abc import Iterator

import click

from actorkit.cli.main import COMMANDS, main
from docs._ext import docstrings
from docs._ext.library import prose, table
from examples.capacity_service.process.command_line import cli as demo

_EXPLAINED = ("--journal", "--config")
"""The page's introduction explains these options."""
_COMMON_MIN = 4
"""An option that this many commands have in the same words is described once."""


def commands(command: click.Command, name: str, parent: click.Context | None = None) -> Iterator[click.Context]:
    if parent is not None and parent.parent is None and name == "demo":
        command = demo  # `actorkit demo` passes its arguments on to the example
    context = click.Context(command, parent, name)
    yield context
    if isinstance(command, click.Group):
        for child_name in command.list_commands(context):
            child = command.get_command(context, child_name)
            if child is not None and not child.hidden:
                yield from commands(child, child_name, context)


def name_of(context: click.Context) -> str:
    return f"{name_of(context.parent)} {context.info_name}" if context.parent else str(context.info_name)


def _value(option: click.Option) -> str:
    if option.is_flag:
        return ""
    if isinstance(option.type, click.Choice):
        return " " + "|".join(map(str, option.type.choices))
    if isinstance(option.type, click.types.IntParamType | click.types.FloatParamType):
        return f" {option.metavar or 'N'}"
    return f" {option.metavar or option.type.name.upper()}"


def _row(option: click.Option) -> tuple[str, str]:
    notes = [prose(option.help or "")]
    default = option.show_default if isinstance(option.show_default, str) else option.default
    if isinstance(default, str | int | float) and not option.is_flag and default != "":
        notes.append(f"Default: `{default}`.")
    if option.required:
        notes.append("Required.")
    if option.envvar:
        notes.append(f"`{option.envvar if isinstance(option.envvar, str) else option.envvar[0]}`")
    return f"`{', '.join([*option.opts, *option.secondary_opts])}{_value(option)}`", " ".join(notes)


def _argument(argument: click.Parameter) -> str:
    if argument.metavar is not None:
        return argument.metavar
    name = str(argument.name).upper() + "..." * (argument.nargs == -1)
    return name if argument.required else f"[{name}]"


def _rows(command: click.Command) -> list[tuple[str, str]]:
    return [_row(each) for each in command.params if isinstance(each, click.Option) and not each.hidden]


def _listed(rows: list[tuple[str, str]]) -> str:
    return "\n".join(f"- {option}: {meaning}" for option, meaning in rows)


def _is_explained(row: tuple[str, str]) -> bool:
    return row[0].strip("`").split()[0] in _EXPLAINED


def _section(context: click.Context, common: list[tuple[str, str]]) -> str:
    command = context.command
    name = name_of(context)
    usage = [name, *(_argument(each) for each in command.params if isinstance(each, click.Argument))]
    rows = []
    repeated = []
    of_the_example = []
    of_nodes = _rows(main.commands["node"])
    for row in _rows(command):
        option, meaning = row
        if name.startswith("actorkit demo"):
            of_the_example.append(option)
        elif _is_explained(row):
            continue
        elif row in common:
            usage.append(option.strip("`") if "Required." in meaning else f"[{option.strip('`')}]")
        elif name == "actorkit worker" and row in of_nodes:
            repeated.append(option)
        else:
            rows.append(row)
    level = "##" if context.parent is None or context.parent.parent is None else "###"
    text = inspect.cleandoc(command.help or "").replace("\b\n", "")
    parts = [f"{level} {name}"]
    if usage != [name]:
        parts.append(f"`{' '.join(filter(None, usage))}`")
    parts.append(docstrings.markdown(text))
    if rows:
        parts.append(_listed(rows))
    if repeated:
        parts.append(f"These options are those of [`actorkit node`](#actorkit-node): {', '.join(repeated)}.")
    if of_the_example:
        parts.append(f"`--help` explains its options: {', '.join(of_the_example)}.")
    return "\n\n".join(parts)


def markdown() -> str:
    overview = [(f"[`{name}`](#actorkit-{name})", prose(purpose)) for name, (_, purpose) in COMMANDS.items()]
    contexts = [each for each in commands(main, "actorkit") if each.parent is not None]
    counts = Counter(row for each in contexts for row in _rows(each.command) if not _is_explained(row))
    common = sorted(row for row, count in counts.items() if count >= _COMMON_MIN)
    return "\n\n".join(
        [
            "## Commands",
            table(("Command", "Purpose"), overview),
            "## Common options",
            "A command's usage line shows which of these it takes.",
            _listed(common),
            *(_section(each, common) for each in contexts),
        ]
    )
