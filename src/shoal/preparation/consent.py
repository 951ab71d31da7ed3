"""Controls which code a job received from another machine may run.

A job names callables, and some Python callables delete files. Shoal's own and torch's optimizers are harmless; any
other runs only if the joining user has allowed that exact name. Code is never downloaded: it must already be here.
Reward functions need not be allowed, since another member can run them.
"""

from __future__ import annotations

import importlib.util
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from shoal.core.plan import Plan
from shoal.errors import UserError
from shoal.job import Job
from shoal.utils import registry
from shoal.utils.system import quoted

HARMLESS = frozenset(
    f"shoal.models.{name}"
    for name in (
        *(
            "gpt:GPT",
            "mixture_gpt:MixtureGPT",
            "projected:ProjectedGPT",
            "subspace:SubspaceGPT",
            "clip:classifier",
            "clip:loss",
            "local:head",
            *(f"mirror:{name}" for name in ("Mirror", "loss", "rows")),
            "games:adversarial",
            *(f"pretraining:{factory}" for factory in ("lfm2", "qwen3")),
            *(f"hugging_face:{factory}" for factory in ("causal", "masked", "pretrained")),
        ),
        *(
            f"losses:{loss}"
            for loss in ("next_token", "masked_token", "masked_lm", "seq2seq", "classification", "regression")
        ),
    )
)
"""Callables of Shoal that a job may name."""
_OPTIMIZER = re.compile(r"torch\.optim:[A-Z]\w*")
_CODEC_KEY = re.compile(r"mixing(\.group|\.between)*\.\w*codec|compress\.(gradients|tensor_parallel)")
_MEAN_KEY = re.compile(r"mixing(\.group|\.between)*\.mean")
_MEAN = re.compile(r"[a-z-]+/\d[\d.e+-]*")
_CODEC = re.compile(r"([\w-]+)(/\w[\w.+-]*)+")


def check(job: Job, allowed: Collection[str], folder: Path) -> None:
    """Check the callables and paths that `job` names.

    Args:
        allowed: the values of ``--allow``.
        folder: contains the user's own modules.

    Raises:
        UserError: a name is not allowed, or is allowed but not on this machine.
    """
    named = dict(_local_names(job))
    named |= dict.fromkeys(job.data.files if job.data.source in ("files", "shards", "records") else (), "data.files")
    named |= dict.fromkeys(job.data.validation or (), "data.validation")
    _refuse(named, allowed, folder)


def with_allowed_rewards(job: Job, allowed: Collection[str], folder: Path) -> Job:
    """`job`, whose reward functions run on this machine only if its user has `allowed` them.

    Raises:
        UserError: only some are allowed, or they are not on this machine.
    """
    functions = job.grpo.functions
    if not functions:
        return job
    is_allowed = any(name in allowed for name in functions)
    if is_allowed:
        _refuse(dict.fromkeys(functions, "grpo.rewards"), allowed, folder)
    return job.with_values({"grpo.run_functions": is_allowed})


def _local_names(job: Job) -> Iterator[tuple[str, str]]:
    """As `_names`, of what this machine would use."""
    tables = job.model_dump(mode="json", exclude={"folder", "cluster", "defaults"})
    if not job.grpo.run_functions:
        del tables["grpo"]["rewards"]
    yield from _names(tables)
    for table, strategies in (job.defaults or {}).items():
        yield from _names(list(strategies.values()), table)


def named_in(job: Job) -> set[str]:
    """The callables and paths outside Shoal that `job` names."""
    return {name for name, _ in _local_names(job)}


def callables_in(job: Job) -> set[str]:
    """Those of `named_in` that are callables."""
    return {name for name in named_in(job) if re.fullmatch(r"[\w.]+:[\w.]+", name)}


def check_plan(plan: Plan, allowed: Collection[str], folder: Path) -> None:
    """Like `check`, for a plan: it also names strategies, which may differ from its job's."""
    named = {
        "mixing": [sync.mixing for sync in plan.sync],
        "mixing.topology": [sync.topology for sync in plan.sync],
        "memory": [segment.memory for route in plan.routes for segment in route.segments],
        "plan.schedule": plan.schedule,
    }
    _refuse(dict(_names(named)), allowed, folder)


def _refuse(named: Mapping[str, str], allowed: Collection[str], folder: Path) -> None:
    """Raise for any name that is not allowed or not importable. `named` maps each name to its job key."""
    if refused := {name: key for name, key in named.items() if name not in allowed}:
        flags = " ".join(f"--allow {quoted(name)}" for name in refused)
        missing = [file for name in refused if (file := _missing(name, folder))]
        place = f"put {', '.join(missing)} into {folder}, and " if missing else ""
        names = ", ".join(f"{key} = {name!r}" for name, key in refused.items())
        raise UserError(
            f"this run uses what is not part of Shoal: {names}", hint=f"if you trust it, {place}join again with {flags}"
        )
    for name, key in named.items():
        if missing := _missing(name, folder):
            raise UserError("it is not on this machine", key=key, value=name, hint=f"put {missing} into {folder}")


def _names(table: Any, key: str = "") -> Iterator[tuple[str, str]]:
    """Yield (name, key) for each callable or path outside Shoal. Added tokens, such as ``</tool>``, are only text."""
    if isinstance(table, Mapping):
        for name, value in table.items():
            yield from _names(value, f"{key}.{name}" if key else str(name))
    elif isinstance(table, Sequence) and not isinstance(table, str):
        for value in table:
            yield from _names(value, key)
    elif isinstance(table, str) and key != "model.add_tokens" and _is_foreign(table, key):
        yield table, key


def _is_foreign(name: str, key: str) -> bool:
    """Whether `name` is a callable or a path outside Shoal."""
    if not re.search(r"[:/\\]", name):
        return False
    return not (name in HARMLESS or _OPTIMIZER.fullmatch(name) or _has_options(name, key))


def _has_options(name: str, key: str) -> bool:
    """Whether `name` is a built-in codec or mean with options, such as ``int8/256``, under a key that takes one."""
    if _MEAN_KEY.fullmatch(key):
        return _MEAN.fullmatch(name) is not None
    codec = _CODEC.fullmatch(name)
    return bool(codec and _CODEC_KEY.fullmatch(key) and codec[1] in registry.names("compress"))


def _missing(name: str, folder: Path) -> str:
    """The missing file that ``module:callable`` needs; empty if it is importable or `name` has another form."""
    module, colon, _ = name.rpartition(":")
    top = module.partition(".")[0]
    if not colon or not all(part.isidentifier() for part in module.split(".")):
        return ""
    if (folder / f"{top}.py").is_file() or (folder / top).is_dir() or importlib.util.find_spec(top) is not None:
        return ""
    return f"{top}.py"
