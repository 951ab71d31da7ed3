"""Writes the commit into wheels and source archives, which have no repository to ask."""

from __future__ import annotations

import runpy
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class CommitStamp(BuildHookInterface):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        self._folder = TemporaryDirectory()
        package = Path(self.root, "src", "shoal")
        module = runpy.run_path(str(package / "utils" / "commit.py"))
        name = module["STAMP"]
        if version == "editable" or (package / name).exists():  # it asks the clone, or is built from an archive
            return
        if commit := module["commit_of"](package):
            stamp = Path(self._folder.name, name)
            stamp.write_text(commit, encoding="ascii")
            build_data["force_include"][str(stamp)] = f"{'src/' if self.target_name == 'sdist' else ''}shoal/{name}"

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        self._folder.cleanup()
