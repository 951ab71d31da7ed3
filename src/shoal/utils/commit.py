"""The commit of Shoal's own code. Friends install from clones of different days, which share a version number.

It imports only the standard library, because ``hatch_build.py`` runs it before Shoal is installed.
"""

from __future__ import annotations

import re
import subprocess
from contextlib import suppress
from functools import cache
from pathlib import Path
from subprocess import DEVNULL

STAMP = "commit.txt"
"""The file in the package to which a build writes the commit."""
DIGITS = 8
GIT_S = 5.0
_HASH = re.compile(r"[0-9a-f]{40,64}")


@cache
def own_commit() -> str:
    """The first digits of the commit; empty if it is unknown."""
    return commit_of(Path(__file__).resolve().parents[1])[:DIGITS]


def commit_of(package: Path) -> str:
    """The commit of the installed folder `package`, or of a clone's ``src/shoal``; empty if it is unknown."""
    root = package.parent.parent
    text = ""
    with suppress(OSError, ValueError, subprocess.SubprocessError):
        if package.parent.name == "src" and (root / ".git").exists():  # not a user's repository around the package
            command = ["git", "--git-dir", str(root / ".git"), "rev-parse", "HEAD"]
            text = subprocess.check_output(command, stdin=DEVNULL, stderr=DEVNULL, timeout=GIT_S, encoding="ascii")
        else:
            text = (package / STAMP).read_text(encoding="ascii")
    return text.strip() if _HASH.fullmatch(text.strip()) else ""
