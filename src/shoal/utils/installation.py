"""Shoal's installed version, and the commands that change the packages of the environment in which it runs.

These never name Shoal itself, which is in no package index. Double quotes suit bash, zsh, PowerShell and ``cmd.exe``.
"""

from __future__ import annotations

import re
import shutil
import sys
from importlib.util import find_spec
from pathlib import Path

import shoal
from shoal.utils import commit, system

_AT_COMMIT = " at commit "
_NEWEST_PYTHON = {"privacy": 14, "ray": 14}
"""Extra → the last minor version of Python for which all its libraries have builds."""


def full_version() -> str:
    """As in ``0.5.0 at commit 1a2b3c4d``; only the number if the commit is unknown."""
    return _AT_COMMIT.join(filter(None, (shoal.__version__, commit.own_commit())))


def is_same_version(one: str, other: str) -> bool:
    """Compare two results of `full_version`. Their commits count if both are known."""
    return all(a == b for a, b in zip(one.split(_AT_COMMIT), other.split(_AT_COMMIT), strict=False))


def pip_command(action: str, *requirements: str) -> str:
    """The command for ``pip install`` or ``pip uninstall``, whether or not the environment is activated."""
    python = "python" if _is_activated() else system.quoted(sys.executable)
    packages = " ".join(f'"{requirement}"' for requirement in requirements)
    if find_spec("pip") is None:  # uv makes such environments
        return f"uv pip {action} --python {system.quoted(sys.executable)} {packages}"
    if system.IS_WINDOWS and python[0] in "\"'":  # PowerShell would take it for a string
        return f"py -m pip --python {python} {action} {packages}"
    return f"{python} -m pip {action} {packages}"


def install_command(extra: str) -> str:
    """The command that installs the libraries of one of Shoal's extras, except those for some platforms only.

    If they have no builds for this Python, it is advice instead.
    """
    from importlib import metadata

    minor = sys.version_info.minor
    if minor > (newest := _NEWEST_PYTHON.get(extra, minor)):
        return f"install Shoal with the {extra} extra in Python 3.{newest}; the extra has no build for 3.{minor} yet"
    try:
        declared = metadata.requires("shoal") or []
    except metadata.PackageNotFoundError:  # a clone on PYTHONPATH
        return pip_command("install", f"{Path(__file__).parents[3]}[{extra}]")
    matches = (re.fullmatch(rf"(.+?) *; *extra == ['\"]{extra}['\"]", line) for line in declared)
    return pip_command("install", *(match[1] for match in matches if match))


def replace_torch_hint(build: str) -> str:
    """pip keeps an installed torch, whatever it was built for, so that must go first."""
    return f"run `{pip_command('uninstall', 'torch')}`, and then pytorch.org's command for {build}"


def _is_activated() -> bool:
    python = shutil.which("python")
    return python is not None and Path(python).parent == Path(sys.executable).parent
