"""The commands of the README, and who types each."""

from __future__ import annotations

import re
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Command:
    """A line for the shell. The comment ``# friend`` gives it to the friend, and all others are the host's."""

    member: str
    line: str


def commands(readme: str) -> list[Command]:
    """The indented lines, in their order."""
    text = re.sub(r"^```.*?^```$", "", readme, flags=re.DOTALL | re.MULTILINE)
    found = []
    for indented in re.findall(r"^    (\S.*)$", text, re.MULTILINE):
        line, _, comment = indented.partition("#")
        found.append(Command("friend" if comment.strip() == "friend" else "host", line.strip()))
    return found
