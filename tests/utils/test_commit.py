"""The commit is known in a clone and in what is built from one, and is left out elsewhere."""

from __future__ import annotations

import runpy
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

import shoal
from shoal.utils import commit
from shoal.utils.installation import full_version, is_same_version

ROOT = Path(__file__).parents[2]
pytestmark = pytest.mark.skipif(shutil.which("git") is None, reason="needs git")


def git(folder: Path, *words: str) -> str:
    command = ["git", "-c", "user.name=Anna", "-c", "user.email=anna@example.org", *words]
    return subprocess.run(command, cwd=folder, check=True, capture_output=True, text=True, timeout=30).stdout.strip()


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    root = tmp_path / "clone"
    (root / "src/shoal/utils").mkdir(parents=True)
    shutil.copy(commit.__file__, root / "src/shoal/utils")
    git(root, "init")
    git(root, "commit", "--allow-empty", "--no-gpg-sign", "--message=First")
    return root


def build(source: Path, target: str, version: str, destination: Path) -> None:
    """Copy the package to `destination` with the files that the hook adds, as hatchling does."""
    with pytest.MonkeyPatch.context() as patch:
        interface = SimpleNamespace(BuildHookInterface=SimpleNamespace)
        patch.setitem(sys.modules, "hatchling.builders.hooks.plugin.interface", interface)
        hook = runpy.run_path(str(ROOT / "hatch_build.py"))["CommitStamp"](root=str(source), target_name=target)
    added = dict[str, str]()
    hook.initialize(version, {"force_include": added})
    shutil.copytree(source / "src", destination / "src" if target == "sdist" else destination)
    for file, name in added.items():
        shutil.copy(file, destination / name)
    hook.finalize(version, {}, "")


def test_an_editable_install_follows_its_clone(clone: Path, tmp_path: Path) -> None:
    build(clone, "wheel", "editable", tmp_path / "site")
    git(clone, "commit", "--allow-empty", "--no-gpg-sign", "--message=Second")
    assert commit.commit_of(clone / "src/shoal") == git(clone, "rev-parse", "HEAD")
    assert not [*tmp_path.rglob(commit.STAMP)]


def test_a_wheel_keeps_its_commit_also_by_way_of_a_source_archive(clone: Path, tmp_path: Path) -> None:
    built_at = git(clone, "rev-parse", "HEAD")
    build(clone, "wheel", "standard", clone / "site")
    build(clone, "sdist", "standard", tmp_path / "archive")
    build(tmp_path / "archive", "wheel", "standard", tmp_path / "site")
    git(clone, "commit", "--allow-empty", "--no-gpg-sign", "--message=Second")
    assert commit.commit_of(clone / "site/shoal") == commit.commit_of(tmp_path / "site/shoal") == built_at


def test_the_commit_is_unknown_without_git_or_a_repository(clone: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shutil.copytree(clone / "src", clone / "unpacked/src")
    build(clone / "unpacked", "wheel", "standard", clone / "site")
    assert commit.commit_of(clone / "unpacked/src/shoal") == commit.commit_of(clone / "site/shoal") == ""
    monkeypatch.setenv("PATH", "")
    assert commit.commit_of(clone / "src/shoal") == ""


def test_commits_are_shown_and_compared_where_they_are_known(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(commit, "own_commit", iter(["1a2b3c4d", "5e6f7a8b", ""]).__next__)
    one, other, unknown = full_version(), full_version(), full_version()
    assert (one, unknown) == (f"{shoal.__version__} at commit 1a2b3c4d", shoal.__version__)
    assert is_same_version(one, one) and is_same_version(one, unknown)
    assert not is_same_version(one, other) and not is_same_version(one, "0.1.0")
