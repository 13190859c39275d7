"""The command-line reference: the ``--help`` text of every command that is not hidden."""

from __future__ import annotations

from collections.abc import Iterator

import click

from actorkit.cli.main import main
from examples.capacity_service.process.command_line import cli as demo


def commands(command: click.Command, name: str, parent: click.Context | None = None) -> Iterator[click.Context]:
    if parent is not None and parent.parent is None and name == "demo":
        command = demo  # `actorkit demo` passes its arguments on to the example
    context = click.Context(command, parent, name, terminal_width=90, max_content_width=90)
    yield context
    if isinstance(command, click.Group):
        for child_name in command.list_commands(context):
            child = command.get_command(context, child_name)
            if child is not None and not child.hidden:
                yield from commands(child, child_name, context)


def name_of(context: click.Context) -> str:
    return f"{name_of(context.parent)} {context.info_name}" if context.parent else str(context.info_name)


def markdown() -> str:
    sections = []
    for context in commands(main, "actorkit"):
        level = "##" if context.parent is None or context.parent.parent is None else "###"
        sections.append(f"{level} {name_of(context)}\n\n```text\n{context.get_help()}\n```")
    return "\n\n".join(sections)
