"""The command-line reference: the ``--help`` text of every command that is not hidden."""

from __future__ import annotations

from collections.abc import Iterator

import click

from actorkit.cli.main import main
from examples.capacity_service.command_line import cli as demo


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


def markdown() -> str:
    sections = []
    for context in commands(main, "actorkit"):
        level = "##" if context.parent is None or context.parent.parent is None else "###"
        title = " ".join(word for word in context.command_path.split() if word[0].islower())
        sections.append(f"{level} {title}\n\n```text\n{context.get_help()}\n```")
    return "\n\n".join(sections)
