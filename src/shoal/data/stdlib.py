"""The default corpus: the source code of the Python standard library that runs Shoal.

About 10 MB of text that every Python installation has. It excludes tests (17 MB, half the library), installed packages,
and data: ``encodings`` (character tables), ``pydoc_data`` (help texts) and ``_sysconfigdata*`` (machine-specific build
settings). Machines with the same Python version have the same corpus; the digest detects any difference.
"""

from __future__ import annotations

import os
import sysconfig
from pathlib import Path

from shoal.errors import UserError

LEFT_OUT = frozenset(
    {"site-packages", "dist-packages", "__pycache__", "test", "tests", "idle_test", "encodings", "pydoc_data"}
)
"""Folders of the library that are not part of the corpus, at any depth."""


def sources(root: Path | None = None) -> list[Path]:
    """The corpus files under `root` (default: the running Python's library), sorted by path.

    Raises:
        UserError: this Python comes without the source of its library.
    """
    root = root or Path(sysconfig.get_path("stdlib")).resolve()
    found: list[Path] = []
    for folder, below, names in os.walk(root):
        # Prune before descending: installed packages can be a hundred times the size of the library.
        below[:] = [name for name in below if name not in LEFT_OUT]
        found += [
            Path(folder, name) for name in names if name.endswith(".py") and not name.startswith("_sysconfigdata")
        ]
    if not found:
        raise UserError(
            f"no Python source in {root}",
            key="data.source",
            value="stdlib",
            hint='write source = "files" and files = […]',
        )
    return sorted(found)
