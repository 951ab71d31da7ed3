"""The commands of the README, and who types each."""

from __future__ import annotations

import re
from dataclasses import dataclass

FRIEND = "<!-- The friend types this. -->"
"""Precedes a block of the friend's commands. All others are the host's."""


@dataclass(frozen=True, slots=True)
class Command:
    """A line for the shell of `member`, which is "host" or "friend"."""

    member: str
    line: str


def commands(readme: str) -> list[Command]:
    """The lines of the indented blocks, in their order and without their comments."""
    text = re.sub(r"^```.*?^```$", "", readme, flags=re.DOTALL | re.MULTILINE)
    found = []
    for mark, block in re.findall(rf"^({FRIEND}\n\n)?((?:    \S.*\n)+)", text, re.MULTILINE):
        member = "friend" if mark else "host"
        found += [Command(member, line.partition("#")[0].strip()) for line in block.splitlines()]
    return found
