"""Gives reward functions from a notebook or a script the ``module:function`` names that a job needs.

A function that no other process can import is pickled, with what it refers to, into a module in the working folder.
Like all code, that module stays on this machine.
"""

from __future__ import annotations

import base64
import hashlib
import inspect
import re
import sys
import textwrap
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import CodeType
from typing import Any

from shoal.errors import UserError
from shoal.utils.files import write_whole

Reward = str | Callable[..., Any]
Rewards = Reward | Iterable[Reward] | Mapping[Reward, float]

_MODULE = '''\
"""Reward functions that `shoal.finetune` has pickled. Runs that name them need this file and the same Python."""

import base64
import pickle
import sys

sys.path += [folder for folder in {path!r} if folder not in sys.path]
_PICKLED = """
{pickled}
"""
globals().update(pickle.loads(base64.b64decode(_PICKLED)))
'''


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
    """The module is named after the functions' definitions, so that a run with other functions does not replace it."""
    if not functions:
        return []
    import cloudpickle

    by_name = dict[str, Callable[..., Any]]()
    for function in functions:
        name = _own_name(function)
        by_name[f"{name}_{len(by_name) + 1}" if name in by_name else name] = function
    try:
        pickled = base64.b64encode(cloudpickle.dumps(by_name)).decode()
    except Exception as error:
        hint = "create such objects inside the function, or put it into a file and import it"
        raise UserError(
            f"a function uses something that cannot be pickled ({error})", key="rewards", hint=hint
        ) from error
    definitions = repr([(name, _definition(function)) for name, function in by_name.items()])
    module = f"shoal_rewards_{hashlib.sha256(definitions.encode()).hexdigest()[:8]}"
    file = Path(f"{module}.py")
    try:
        write_whole(file, _MODULE.format(path=sys.path, pickled="\n".join(textwrap.wrap(pickled, 120))))
    except OSError as error:
        raise UserError(f"cannot write here: {error.strerror}", file=str(file), hint="use another folder") from error
    return [f"{module}:{name}" for name in by_name]


def _own_name(function: Callable[..., Any]) -> str:
    inner = function.func if isinstance(function, partial) else function
    name = getattr(inner, "__name__", type(inner).__name__)
    return name if re.fullmatch(r"[A-Za-z]\w*", name, re.ASCII) else "reward"


def _definition(function: Any) -> list[object]:
    """Its source, and the constants that it refers to. Unlike its pickle, they are the same in every process."""
    if isinstance(function, partial):
        return [_definition(function.func), _constants(dict(enumerate(function.args)) | function.keywords)]
    if not inspect.isfunction(function):
        return [type(function).__qualname__, _constants(getattr(function, "__dict__", {}))]
    source = function.__code__.co_code.hex()
    with suppress(OSError):
        source = inspect.getsource(function)
    variables = {name: function.__globals__.get(name) for name in _names_in(function.__code__)}
    return [source, _constants({**variables, **inspect.getclosurevars(function).nonlocals})]


def _names_in(code: CodeType) -> set[str]:
    """Also those in its comprehensions and inner functions."""
    inner = (_names_in(constant) for constant in code.co_consts if isinstance(constant, CodeType))
    return set(code.co_names).union(*inner)


def _constants(values: Mapping[Any, object]) -> dict[Any, object]:
    return {name: values[name] for name in sorted(values, key=str) if isinstance(values[name], int | float | str)}
