"""Import and call the ``package.module:name`` callables that a job names, with errors that point at the job's key; and
run ``python -m module`` in the current process.

A job's module is searched for in the job's folder first, then on ``sys.path``.
"""

from __future__ import annotations

import difflib
import importlib
import importlib.util
import inspect
import re
import runpy
import sys
import sysconfig
import traceback
from annotationlib import Format
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType
from typing import Any

from shoal.errors import ShoalError, UserError

_INSTALLED = (
    Path(__file__).parents[1],
    *(Path(sysconfig.get_path(name)) for name in ("stdlib", "platstdlib", "purelib", "platlib")),
    *(Path(folder) for folder in sys.path if Path(folder).name in ("site-packages", "dist-packages")),
)
"""The folders of Shoal, the standard library and installed packages, also those that the environment inherits."""


def resolve(name: str, *, key: str, base: Path | None = None) -> Callable[..., Any]:
    """The callable that `name` names.

    Args:
        key: the job's key that holds `name`, for the message.
        base: the job's folder.

    Raises:
        UserError: `name` is not of the form ``module:callable``, or its module or attribute does not exist, does not
            import or cannot be called.
    """
    module_name, colon, attribute = name.rpartition(":")
    if not colon or not module_name or not attribute:
        raise UserError("not the name of a callable", key=key, value=name, hint="write package.module:callable")
    found: Any = _module(module_name, name, key, base)
    for part in attribute.split("."):
        if not hasattr(found, part):
            raise UserError(
                f"{module_name} has no {part!r}", key=key, value=name, hint=_nearest(part, _public(found), "write")
            )
        found = getattr(found, part)
    if not callable(found):
        raise UserError(f"{attribute} in {module_name} cannot be called", key=key, value=name, hint="name a callable")
    return found


def call(function: Callable[..., Any], args: Mapping[str, Any], *, key: str, context: Mapping[str, Any]) -> Any:
    """``function(**args)``, with those entries of `context` added that it has a parameter for and `args` does not set.

    Args:
        key: the job's key that holds `args`, for the message.

    Raises:
        UserError: the arguments do not fit, or the function refuses them with a `TypeError` or `ValueError`.
    """
    name = getattr(function, "__qualname__", repr(function))
    parameters = _parameters(function)
    args = {**{k: v for k, v in context.items() if k in parameters and k not in args}, **args}
    takes_any = any(p.kind is p.VAR_KEYWORD for p in parameters.values())
    named = [p.name for p in parameters.values() if p.kind in (p.POSITIONAL_OR_KEYWORD, p.KEYWORD_ONLY)]
    if parameters and not takes_any:
        for arg in args:
            if arg not in named:
                raise UserError(f"{name} takes no {arg!r}", key=f"{key}.{arg}", hint=_nearest(arg, named, "it takes"))
    missing = [n for n in named if parameters[n].default is inspect.Parameter.empty and n not in args]
    if missing:
        raise UserError(f"{name} needs {', '.join(missing)}", key=key, hint=f"write {key}.{missing[0]} = …")
    try:
        return function(**args)
    except UserError:
        raise
    except (TypeError, ValueError) as error:
        raise UserError(f"{name} refused its arguments: {_explain(error)}", key=key) from error


@contextmanager
def explained(name: str, *, key: str) -> Iterator[None]:
    """Turn an exception from the user's code into a `UserError`; `own_lines` gives its traceback."""
    try:
        yield
    except ShoalError:
        raise
    except Exception as error:
        if not own_lines(error):
            raise
        raise UserError(f"{name} fails: {_explain(error)}", key=key) from error


def own_lines(error: BaseException) -> list[str]:
    """The traceback of the root cause of `error`, reduced to frames in the user's code; empty if there are none."""
    while error.__cause__ is not None:
        error = error.__cause__
    frames = [frame for frame in traceback.extract_tb(error.__traceback__) if _is_own(frame.filename)]
    if not frames or isinstance(error, ShoalError):
        return []
    return "".join([*traceback.format_list(frames), *traceback.format_exception_only(error)]).splitlines()


def _is_own(file: str) -> bool:
    return not file.startswith("<") and not any(Path(file).is_relative_to(place) for place in _INSTALLED)


def module_command(module: str, *arguments: str) -> list[str]:
    """``python -m module argument…``, where no file in the working folder can replace a standard module."""
    return [sys.executable, "-P", "-m", module, *arguments]


def is_module(program: Sequence[str]) -> bool:
    """Whether `program` is ``python [-P] -m module argument…`` for the running interpreter."""
    words = [word for word in program if word != "-P"]
    return len(words) > 2 and words[:2] == [sys.executable, "-m"]


def run_module(program: Sequence[str]) -> None:
    """Run `program`, for which `is_module` holds, in this process, which saves importing everything again."""
    sys.argv = list(program[program.index("-m") + 1 :])
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


def append_to_path(base: Path) -> str:
    """Make the modules in the job's folder importable, after all others. Returns the folder's entry in ``sys.path``."""
    folder = str(base.resolve())
    if folder not in sys.path:
        sys.path.append(folder)
    return folder


def _module(module_name: str, name: str, key: str, base: Path | None) -> ModuleType:
    try:
        return _import(module_name, base)
    except Exception as error:
        absent = error.name if isinstance(error, ModuleNotFoundError) else None
        if absent and f"{module_name}.".startswith(f"{absent}."):
            beside = [p.stem for p in base.glob("*.py")] if base else []
            hint = _nearest(module_name, beside, "modules in the job's folder are") if beside else "is it installed?"
            if base is not None and (notebook := base / f"{module_name}.ipynb").is_file():
                hint = f"{notebook.name} is a notebook: write %%writefile {module_name}.py above its cell, and run it"
            raise UserError(f"no module named {absent!r}", key=key, value=name, hint=hint) from error
        hint = f"install {absent!r}" if absent else "fix the module"
        raise UserError(
            f"{module_name} cannot be imported: {_explain(error)}", key=key, value=name, hint=hint
        ) from error


def _import(module_name: str, base: Path | None) -> ModuleType:
    """Import with the job's folder first on the path; it stays last on the path, for the module's own later imports."""
    if base is None:
        return importlib.import_module(module_name)
    folder = append_to_path(base)
    top = module_name.partition(".")[0]
    known, own = sys.modules.get(top), module_file(top, base)
    if own is not None or module_name not in sys.modules:
        importlib.invalidate_caches()  # the file may be newer than the cached folder listing
    if known is not None and own is not None and getattr(known, "__file__", None) != str(own):
        return _import_file(module_file(module_name, base) or own)
    sys.path.insert(0, folder)
    try:
        return importlib.import_module(module_name)
    finally:
        sys.path.remove(folder)


def module_file(module_name: str, base: Path) -> Path | None:
    """The file of a module in the job's folder, if it is there."""
    place = base.resolve().joinpath(*module_name.split("."))
    return next((file for file in (place / "__init__.py", place.with_suffix(".py")) if file.is_file()), None)


def _import_file(file: Path) -> ModuleType:
    """Import `file` under a unique name, because a standard module or one from another folder has its name."""
    name = re.sub(r"\W", "_", str(file))
    if name not in sys.modules:
        spec = importlib.util.spec_from_file_location(name, file)
        assert spec is not None and spec.loader is not None, file
        sys.modules[name] = module = importlib.util.module_from_spec(spec)
        try:
            spec.loader.exec_module(module)
        except BaseException:
            del sys.modules[name]
            raise
    return sys.modules[name]


def parameters_of(function: Callable[..., Any]) -> Mapping[str, inspect.Parameter]:
    """The parameters of a user's callable, whose annotations may name what is imported only for a type checker."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF).parameters


def _parameters(function: Callable[..., Any]) -> Mapping[str, inspect.Parameter]:
    try:
        return parameters_of(function)
    except TypeError, ValueError:  # some callables written in C have no signature
        return {}


def _public(thing: object) -> list[str]:
    return [n for n in dir(thing) if not n.startswith("_")]


def _nearest(name: str, known: Iterable[str], otherwise: str) -> str:
    known = sorted(known)
    near = difflib.get_close_matches(name, known, n=1)
    return f"did you mean {near[0]!r}?" if near else f"{otherwise} {', '.join(known[:12]) or 'nothing'}"


def _explain(error: BaseException) -> str:
    frames = traceback.extract_tb(error.__traceback__)
    where = f" ({frames[-1].filename}:{frames[-1].lineno})" if frames else ""
    return f"{type(error).__name__}: {error}{where}"
