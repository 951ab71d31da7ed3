"""Gives reward functions from a notebook or a script the ``module:function`` names that a job needs.

A function that no other process can import is pickled, with what it refers to, into a package in the working folder.
Like all code, that package stays on this machine. Git ignores it, since a function may refer to a key or to data.
"""

from __future__ import annotations

import hashlib
import io
import re
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from types import CodeType
from typing import Any

from shoal.errors import UserError
from shoal.rewards.pickled import PREFIX, module_text
from shoal.utils.files import make_untracked, write_whole

Reward = str | Callable[..., Any]
Rewards = Reward | Iterable[Reward] | Mapping[Reward, float]


def names_of(rewards: Rewards) -> tuple[str, ...]:
    """Each reward as ``--reward`` takes it.

    Raises:
        UserError: one is neither a name nor a function, or cannot be pickled.
    """
    listed: list[Any] = [rewards] if isinstance(rewards, str) or not isinstance(rewards, Iterable) else list(rewards)
    for reward in listed:
        if not (isinstance(reward, str) or callable(reward)):
            raise UserError("neither a name nor a function", key="rewards", value=reward)
    names = [reward if isinstance(reward, str) else _importable_name(reward) for reward in listed]
    pickled = iter(_pickled_names([reward for reward, name in zip(listed, names, strict=True) if name is None]))
    names = [next(pickled) if name is None else name for name in names]
    if not isinstance(rewards, Mapping):
        return tuple(names)
    return tuple(f"{name}={weight}" for name, weight in zip(names, rewards.values(), strict=True))


def _importable_name(function: Callable[..., Any]) -> str | None:
    """The name of a function at the top of a file in the working folder, which a friend who has it can allow."""
    module = sys.modules.get(getattr(function, "__module__", None) or "")
    name = getattr(function, "__name__", "")
    if module is None or module.__name__ == "__main__" or getattr(module, name, None) is not function:
        return None
    file = Path.cwd().joinpath(*module.__name__.split(".")).with_suffix(".py")
    is_here = Path(getattr(module, "__file__", None) or "").resolve() == file.resolve()
    return f"{module.__name__}:{name}" if is_here else None


def _pickled_names(functions: Sequence[Callable[..., Any]]) -> list[str]:
    """The module is named after its contents, so that no later run replaces it."""
    if not functions:
        return []
    import cloudpickle

    by_name = dict[str, Callable[..., Any]]()
    for function in functions:
        name = _own_name(function)
        by_name[f"{name}_{len(by_name) + 1}" if name in by_name else name] = function
    try:
        pickled = cloudpickle.dumps(by_name)
    except Exception as error:
        hint = "create such objects inside the function, or put it into a file and import it"
        raise UserError(
            f"a function uses something that cannot be pickled ({error})", key="rewards", hint=hint
        ) from error
    module = f"{PREFIX}{_digest([by_name, sys.path])}"
    file = Path(module, "__init__.py")
    try:
        if not file.is_file():
            make_untracked(file.parent)
            write_whole(file, module_text(pickled))
    except OSError as error:
        raise UserError(f"cannot write here: {error.strerror}", file=str(file), hint="use another folder") from error
    return [f"{module}:{name}" for name in by_name]


def _digest(value: object) -> str:
    """Of its pickle, without what differs after a restart: the file of a notebook's cell, and the order of a set."""
    import cloudpickle

    class Pickler(cloudpickle.Pickler):
        def persistent_id(self, obj: Any) -> Any:
            if isinstance(obj, CodeType):
                return obj.replace(co_filename="", co_firstlineno=1)
            if type(obj) in (set, frozenset) and all(isinstance(item, str) for item in obj):
                return sorted(obj)
            return None

    pickled = io.BytesIO()
    Pickler(pickled).dump(value)
    return hashlib.sha256(pickled.getbuffer()).hexdigest()[:12]


def _own_name(function: Callable[..., Any]) -> str:
    inner = function.func if isinstance(function, partial) else function
    name = getattr(inner, "__name__", type(inner).__name__)
    return name if re.fullmatch(r"[A-Za-z]\w*", name, re.ASCII) else "reward"
