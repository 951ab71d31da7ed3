"""What somebody else's job may run here.

A job names callables, and Python has some that delete files. What belongs to Shoal, and torch's optimizers, are
harmless; anything else runs only if the person who joins has allowed that very name. Code never comes from a peer: it
has to be here already.
"""

from __future__ import annotations

import importlib.util
import re
import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from shoal.core.plan import Plan
from shoal.errors import UserError
from shoal.job import Job

HARMLESS = frozenset(
    f"shoal.models.{name}"
    for name in (
        *(
            "gpt:GPT",
            "mixture_gpt:MixtureGPT",
            "projected:ProjectedGPT",
            "subspace:SubspaceGPT",
            "local:head",
            "games:adversarial",
            *(f"hugging_face:{made}" for made in ("causal", "masked", "pretrained")),
        ),
        *(f"losses:{loss}" for loss in ("next_token", "masked_token", "classification", "regression")),
    )
)
"""Callables of Shoal that a job may name."""
_OPTIMIZER = re.compile(r"torch\.optim:[A-Z]\w*")


def check(job: Job, allowed: Collection[str], folder: Path) -> None:
    """Args:
    allowed: what ``--allow`` names.
    folder: where the person's own modules are.

    Raises:
        UserError: the job names something else, or what is allowed is not here.
    """
    named = dict(_names(job.model_dump(mode="json", exclude={"folder", "cluster"})))
    named |= dict.fromkeys(job.data.files if job.data.source in ("files", "records") else (), "data.files")
    _refuse(named, allowed, folder)


def named_in(job: Job) -> set[str]:
    """What `job` names outside Shoal."""
    return {name for name, _ in _names(job.model_dump(mode="json", exclude={"folder", "cluster"}))}


def check_plan(plan: Plan, allowed: Collection[str], folder: Path) -> None:
    """A plan names strategies, too, and need not keep to its job. As `check`."""
    named = {
        "mixing": [sync.mixing for sync in plan.sync],
        "mixing.topology": [sync.topology for sync in plan.sync],
        "memory": [segment.memory for route in plan.routes for segment in route.segments],
        "plan.schedule": plan.schedule,
    }
    _refuse(dict(_names(named)), allowed, folder)


def _refuse(named: Mapping[str, str], allowed: Collection[str], folder: Path) -> None:
    """Args: named: with the key that names it."""
    if asked := {name: key for name, key in named.items() if name not in allowed}:
        flags = " ".join(f"--allow {shlex.quote(name)}" for name in asked)
        missing = [file for name in asked if (file := _missing(name, folder))]
        place = f"put {', '.join(missing)} into {folder}, and " if missing else ""
        names = ", ".join(f"{key} = {name!r}" for name, key in asked.items())
        raise UserError(
            f"this run uses what is not part of Shoal: {names}", hint=f"if you trust it, {place}join again with {flags}"
        )
    for name, key in named.items():
        if missing := _missing(name, folder):
            raise UserError("it is not on this machine", key=key, value=name, hint=f"put {missing} into {folder}")


def _names(table: Any, key: str = "") -> Iterator[tuple[str, str]]:
    """All that a job names outside Shoal, callables and paths, with the key that names it."""
    if isinstance(table, Mapping):
        for name, value in table.items():
            yield from _names(value, f"{key}.{name}" if key else str(name))
    elif isinstance(table, Sequence) and not isinstance(table, str):
        for value in table:
            yield from _names(value, key)
    elif isinstance(table, str) and re.search(r"[:/\\]", table):
        yield from () if table in HARMLESS or _OPTIMIZER.fullmatch(table) else [(table, key)]


def _missing(name: str, folder: Path) -> str:
    """The file that would be there if ``module:callable`` could be imported; empty if it can, or is no such name."""
    module, colon, _ = name.rpartition(":")
    top = module.partition(".")[0]
    if not colon or not all(part.isidentifier() for part in module.split(".")):
        return ""
    if (folder / f"{top}.py").is_file() or (folder / top).is_dir() or importlib.util.find_spec(top) is not None:
        return ""
    return f"{top}.py"
