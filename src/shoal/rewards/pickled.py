"""The module that holds pickled reward functions. It contains bytecode, which crashes any other version of Python."""

from __future__ import annotations

import base64
import re
import sys
from pathlib import Path

from shoal.errors import UserError
from shoal.utils.imports import module_file

PREFIX = "shoal_rewards_"
_MODULE = '''\
"""Reward functions that `shoal.finetune` has pickled. Runs that name them need this file and Python 3.{minor}."""

import base64
import pickle
import sys

sys.path += [folder for folder in {path!r} if folder not in sys.path]
_PICKLED = """
{pickled}"""
globals().update(pickle.loads(base64.b64decode(_PICKLED)))
'''
_WRITER = re.compile(r"this file and Python 3\.(\d+)|python3(\d+)\w*\.zip")
"""A module names its Python, or shows it by the archive of the standard library in its path."""


def module_text(pickled: bytes) -> str:
    """The source of a module that defines the entries of a pickled dictionary."""
    return _MODULE.format(minor=sys.version_info.minor, path=sys.path, pickled=base64.encodebytes(pickled).decode())


def check_python(name: str, folder: Path) -> None:
    """Raise a `UserError` if the reward ``module:function`` is pickled in `folder`, and not by this Python."""
    file = module_file(name.partition(":")[0], folder) if name.startswith(PREFIX) else None
    if file is None:
        return
    text = file.read_text(encoding="utf-8", errors="replace")
    writer = _WRITER.search(text)
    minor = None if writer is None else int(writer[1] or writer[2])
    if "_PICKLED" in text and minor != sys.version_info.minor:
        python = "another Python" if minor is None else f"Python 3.{minor}"
        problem = (
            f"{file.relative_to(folder.resolve())} was pickled by {python}, and this is 3.{sys.version_info.minor}"
        )
        raise UserError(problem, hint="replace that file's content with the source of its functions")
