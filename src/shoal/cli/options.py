"""Options that several commands share, and parsing of their values."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, TypeVar

import typer

from shoal.cli.completion import complete_key, complete_recipe, complete_run, complete_toml
from shoal.errors import UserError
from shoal.utils import limits
from shoal.utils.devices import MEMORY_LIMIT
from shoal.utils.units import byte_count

JobFile = Annotated[Path, typer.Argument(metavar="JOB", help="The job file.", autocompletion=complete_toml)]
JobOrRun = Annotated[
    Path,
    typer.Argument(metavar="JOB", help="The job file, or with --resume a run's folder.", autocompletion=complete_toml),
]
Overrides = Annotated[
    list[str] | None,
    typer.Option(
        "--set", metavar="KEY=VALUE", help="Override a key of the job file; repeatable.", autocompletion=complete_key
    ),
]
Recipe = Annotated[
    str | None,
    typer.Option(
        "--recipe", help="Apply a published system's settings (`shoal list recipes`).", autocompletion=complete_recipe
    ),
]
ClusterFile = Annotated[
    Path | None,
    typer.Option("--cluster", help="Use this cluster file instead of the job's.", autocompletion=complete_toml),
]
Workers = Annotated[
    int | None,
    typer.Option(
        "--workers", min=1, max=limits.DEVICES, help="Workers on this machine, for a job without a cluster file."
    ),
]
ClusterArgument = Annotated[Path, typer.Argument(help="A cluster file.", autocompletion=complete_toml)]
Run = Annotated[Path, typer.Argument(help="A run's folder.", autocompletion=complete_run)]
RunOrRuns = Annotated[
    Path, typer.Argument(help="A run's folder, or runs/JOB for the job's newest run.", autocompletion=complete_run)
]
CheckpointStep = Annotated[
    int | None, typer.Option("--step", help="Step of the checkpoint (default: the best if it was kept, or the newest).")
]
AskedPeer = Annotated[str | None, typer.Option("--peer", help="Ask this worker's copy (default: the mean).")]
AsJson = Annotated[bool, typer.Option("--json", help="Print one JSON object.")]

T = TypeVar("T")


def all_overrides(
    job: Path, overrides: list[str] | None, *, steps: int | None = None, recipe: str | None = None
) -> list[str]:
    """The overrides of a job in order: the recipe's, then ``--set``, then ``--steps``.

    Raises:
        UserError: there is no such recipe, or it would replace the job's model.
    """
    from shoal.cli.recipe_check import check_model_is_kept
    from shoal.job import recipes
    from shoal.utils.files import job_file_of

    if recipe:
        check_model_is_kept(job_file_of(job), recipes.load(recipe), overrides or ())
    return [
        *(recipes.load(recipe).overrides if recipe else ()),
        *(overrides or []),
        *([f"run.steps={steps}"] if steps is not None else []),
    ]


def read(flag: str, text: str, parse: Callable[[str], T]) -> T:
    """Parse the value of `flag`, such as a quantity with its unit.

    Raises:
        UserError: `parse` rejects it; names the flag.
    """
    from shoal.utils.units import WrongValueError

    try:
        return parse(text)
    except WrongValueError as error:
        raise UserError(error.problem, key=flag, value=text, hint=error.hint) from None


def check_target(target: Path) -> None:
    """Raise `UserError` if the ``--out`` path `target` is a folder, or its folder does not exist."""
    if target.is_dir() or not target.parent.is_dir():
        raise UserError("cannot write here", file=str(target), key="--out", hint="name a file in a folder that exists")


def memory_limit(text: str | None) -> float | None:
    """The bytes of ``--memory``, if it is given. Workers on GPUs inherit them as their allocators' limit."""
    nbytes = None if text is None else read("--memory", text, byte_count)
    if nbytes is not None and nbytes <= 0:
        raise UserError("a worker needs memory", key="--memory", value=nbytes, hint='write "4 GB"')
    os.environ[MEMORY_LIMIT] = "" if nbytes is None else str(nbytes)
    return nbytes


def function_name(text: str) -> str:
    """``folder.file:function`` for ``folder/file.py:function`` below the working folder; any other `text` as it is."""
    file, _, function = text.rpartition(":")
    path = Path(os.path.abspath(file))
    if path.suffix != ".py" or not path.is_relative_to(Path.cwd()):
        return text
    return f"{'.'.join(path.relative_to(Path.cwd()).with_suffix('').parts)}:{function}"
