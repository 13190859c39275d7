"""Fails when a public name, parameter, flag, route, metric or setting of the previous release has disappeared.

    python -m tests.compatibility.surface                    # check the working tree
    python -m tests.compatibility.surface --record VERSION   # replace surface.json with that release's surface

``inventory`` lists a surface, and ``breaks`` lists the intended breaks. A record leaves out what is marked as internal.
"""

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.compatibility import inventory
from tests.compatibility.breaks import INTENDED
from tests.compatibility.history import PREVIOUS_RELEASE, unpack_release

PROJECT = Path(__file__).parents[2]
RECORD = Path(__file__).with_name("surface.json")
_POSITIONAL = ("positional_only", "positional_or_keyword")


def call_breaks(old, new):
    """Yield the reasons why a call that fitted the old parameters may not fit the new ones."""
    by_name = {name: (name, kind, need) for name, kind, need in new if not kind.startswith("var_")}
    kinds = {kind for _, kind, _ in new}
    places = [each for each in by_name.values() if each[1] in _POSITIONAL]
    matched = set()
    for place, (name, kind, need) in enumerate(old):
        if kind.startswith("var_"):
            if kind not in kinds:
                yield f"the parameter *{name} is gone"
            continue
        by_place = kind == "positional_only" or name in ("self", "cls")
        now = (places[place] if place < len(places) else None) if by_place else by_name.get(name)
        if now is None:
            if not (by_place and "var_positional" in kinds):
                yield f"the parameter {name} is gone"
            continue
        matched.add(now[0])
        if kind in _POSITIONAL and (now not in places or places.index(now) != place):
            yield f"the parameter {name} has moved"
        if not by_place and now[1] == "positional_only":
            yield f"the parameter {name} is no longer a keyword"
        if (need, now[2]) == ("optional", "required"):
            yield f"the parameter {name} is now required"
    for name, _, need in by_name.values():
        if name not in matched and need == "required":
            yield f"the new parameter {name} is required"


def entry_breaks(old, new):
    """Yield the incompatible changes of one entry."""
    if "call" in new and ("call" in old or old["kind"] != "value"):
        old, new = old.get("call", old), new["call"]
    if old["kind"] != new["kind"]:
        yield f"has changed from {old['kind']} to {new['kind']}"
    elif old["kind"] == "command":
        yield from (f"{flag} is now required" for flag in new["required"] if flag not in old["required"])
        (least, most), (least_now, most_now) = _counts(old["arguments"]), _counts(new["arguments"])
        if least_now > least or most_now < most:
            yield f"took {least} to {most} arguments and takes {least_now} to {most_now}"
    elif old.get("parameters") is not None and new.get("parameters") is not None:
        yield from call_breaks(old["parameters"], new["parameters"])
    elif old.get("parameters") is not None and old["kind"] == "class":
        yield "has no public constructor"
    yield from (f"is no longer a {base}" for base in old.get("bases", ()) if base not in new.get("bases", ()))


def _counts(arguments):
    return sum(required for required, _ in arguments), sum(n if n > 0 else float("inf") for _, n in arguments)


def _is_withdrawn(old, new):
    return new.get("internal", False) and not old.get("internal", False)


def breaks(old, new):
    """Return one line for each break. The members of a missing or internal class or command are implied."""
    lines = []
    for path, entry in old.items():
        parent = re.sub(r"\.\w+$" if path.startswith("name ") else r" \S+$", "", path)
        if parent != path and parent in old and (parent not in new or _is_withdrawn(old[parent], new[parent])):
            continue
        if path not in new:
            lines.append(f"{path}: is gone")
        elif _is_withdrawn(entry, new[path]):
            lines.append(f"{path}: is no longer public")
        else:
            lines += [f"{path}: {what}" for what in entry_breaks(entry, new[path])]
    return lines


def problems(found, intended, changelog):
    """Return the breaks that are not intended, the patterns that match no break, and the missing changelog lines."""
    patterns = [pattern for listed in intended.values() for pattern in listed]
    unlisted = [line for line in found if not any(re.fullmatch(pattern, line) for pattern in patterns)]
    stale = [pattern for pattern in patterns if not any(re.fullmatch(pattern, line) for line in found)]
    unexplained = [words for words in intended if words not in changelog]
    return [
        *unlisted,
        *(f"breaks.py lists {pattern!r}, which is not broken: remove it" for pattern in stale),
        *(f"breaks.py quotes {words!r}, which the changelog lacks since {PREVIOUS_RELEASE}" for words in unexplained),
    ]


def released():
    return json.loads(RECORD.read_text())


def working_tree(recorded):
    """Return the working tree's surface, for the names and paths that the record has."""
    wanted = {found.groups() for path in recorded if (found := re.fullmatch(r"name ([\w.]+):(\w+)", path))}
    return inventory.surface(PROJECT, wanted, {path.split()[-1] for path in recorded if path.startswith("route ")})


def check(recorded, current, intended):
    """Print the result, and return the exit status."""
    changelog = (PROJECT / "CHANGELOG.md").read_text(encoding="utf-8").partition(f"\n## {PREVIOUS_RELEASE} ")[0]
    found = breaks(recorded, current)
    lines = problems(found, intended, changelog)
    if lines:
        print(*lines, sep="\n")
        print("Undo each break, or add its step to the changelog and list it in tests/compatibility/breaks.py.")
        return 1
    print(f"{PREVIOUS_RELEASE}: {len(found)} intended breaks in {len(recorded)} entries")
    return 0


def record_text(found):
    """Return the file for a release's surface."""
    lines = []
    for path, entry in found.items():
        if not entry.get("internal"):
            description = {key: value for key, value in entry.items() if key != "internal"}
            lines.append(f"{json.dumps(path)}: {json.dumps(description)}")
    return "{\n" + ",\n".join(lines) + "\n}\n"


def record(version):
    with tempfile.TemporaryDirectory() as directory:
        release = unpack_release(version, Path(directory))
        command = [sys.executable, "-P", inventory.__file__]
        text = subprocess.check_output(command, cwd=release, env={**os.environ, "PYTHONPATH": str(release)}, text=True)
    RECORD.write_text(record_text(json.loads(text)))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--record", metavar="VERSION")
    if version := parser.parse_args().record:
        return record(version)
    recorded = released()
    return check(recorded, working_tree(recorded), INTENDED)


if __name__ == "__main__":
    sys.exit(main())
