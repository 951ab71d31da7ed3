"""What a checkpoint records about its job, and the checks that refuse to resume it with another job."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from shoal.core.state import best, checkpoint
from shoal.core.tasks import load_task, with_task
from shoal.errors import UserError
from shoal.job import AUTO, Job
from shoal.job.paths import without_local_keys
from shoal.mixing import traits_of
from shoal.runtime.loop.early_stopping import stops_early

RETUNED = {(before, "gossip"): {"betas"} for before in ("all-reduce", "direct-all-reduce", "zero")}
"""Changes of synchronisation algorithm → the optimizer settings that may change too. Under gossip a worker steps with
its local gradient, for which betas tuned for all-reduce are seldom the best."""


def manifest_meta(job: Job, corpus: str, frozen: Mapping[str, str]) -> dict[str, Any]:
    """A checkpoint's metadata. `corpus` and `frozen` are digests, as in `Parts` and `LoadedJob`."""
    return {"job": job.name, "trained_by": trained_by(job), "corpus": corpus} | ({"frozen": frozen} if frozen else {})


def trained_by(job: Job) -> dict[str, Any]:
    """The settings that a run's state depends on. Steps, reports and deadlines may change on a resume.

    Checkpoints travel between machines, so paths are left out. The launcher compares those with the run's stored job.
    """
    job = with_task(job)
    tables = job.model_dump(mode="json", include={"model", "data", "batch", "optimizer", "mixing"})
    del tables["data"]["min_members"]
    for key in load_task(job).ignored_keys:
        del tables["model"][key]
    if job.model.adapt.name == "none":
        del tables["model"]["adapt"]
    else:
        del tables["model"]["adapt"]["frozen"]  # a checkpoint has none of these weights
    if not job.model.local.wanted:
        del tables["model"]["local"]
    tables["run"] = {"seed": job.run.seed, "precision": job.run.precision}
    return without_local_keys(tables)


def refuse_other_job(saved: Mapping[str, Any], now: Mapping[str, Any], *, where: str) -> bool:
    """Refuse to resume with settings that differ from the checkpoint's, naming the first difference.

    The learning rate and the clipping may change. So may the synchronisation algorithm (also between islands) and the
    topology, except those of parameter groups. `RETUNED` lists the optimizer settings that may change with them.

    Returns:
        Whether synchronisation is unchanged. Options of two different algorithms are not compared.
    """
    before = saved.get("mixing", {})
    after = now.get("mixing", {})
    name = after.get("name")
    alike = all(before.get(key) == after.get(key) for key in {*before, *after})
    if before.get("name") != name and traits_of(name, None).owns_optimizer:
        hint = f"restore {before.get('name')!r}, or start a new run without --resume"
        raise UserError(
            "it has its own optimizer, so it cannot start mid-run", file=where, key="mixing.name", value=name, hint=hint
        )
    free = {
        "batch": {"micro", "adjustable"},  # they follow the memory that is free, and the group
        "mixing": {*before, *after} - {"group"} if before.get("name") != name else {"topology", "between", "secure"},
        "optimizer": {"lr", "clip"} | RETUNED.get((before.get("name"), name), set()),
    }
    if before.get("policy") and after.get("policy"):  # the user has chosen none of the other keys
        free["mixing"] = {*before, *after}
    precisions = {tables.get("run", {}).get("precision") for tables in (saved, now)}
    if AUTO in precisions and "float64" not in precisions:  # each machine chooses, and the state is in float32
        free["run"] = {"precision"}
    defaults = trained_by(Job())  # for the keys that a checkpoint lacks
    for table in sorted({*saved, *now}):
        before = {**defaults.get(table, {}), **saved.get(table, {})}
        after = {**defaults.get(table, {}), **now.get(table, {})}
        for key in sorted({*before, *after} - free.get(table, set())):
            if _given(before.get(key)) != _given(after.get(key)):
                raise UserError(
                    f"the checkpoint was trained with {before.get(key)!r}",
                    file=where,
                    key=f"{table}.{key}",
                    value=after.get(key),
                    hint="restore that value, or start a new run without --resume",
                )
    return alike


def _given(value: Any) -> Any:
    """A table without its unset keys, which a checkpoint may lack."""
    return {key: each for key, each in value.items() if each is not None} if isinstance(value, dict) else value


def refuse_to_resume(folder: Path, job: Job, *, if_finished: str | None = "raise the total with --steps") -> None:
    """Check the job against the newest checkpoint before the run folder is modified.

    Args:
        folder: the run's checkpoint folder.
        if_finished: the hint if no step is left to do; None accepts that.

    Raises:
        UserError: the checkpoint is of another job, or no step is left to do.
    """
    try:
        newest = checkpoint.newest(folder)
    except checkpoint.DamagedError:
        return  # the workers look for an older one
    if newest is None:
        return
    if "trained_by" in newest.meta:
        refuse_other_job(newest.meta["trained_by"], trained_by(job), where=str(folder))
    if newest.step >= job.run.steps and not job.run.serve and if_finished is not None:
        problem = f"the run has done {newest.step} steps already"
        raise UserError(problem, key="run.steps", value=job.run.steps, hint=if_finished)
    if stops_early(job, newest.step, best.in_meta(newest.meta)) and not job.run.serve and if_finished is not None:
        problem = f"the run has stopped early, after {newest.step} steps"
        raise UserError(problem, key="run.patience", value=job.run.patience, hint="raise it with --set to train on")


def refuse_other_base(saved: Mapping[str, Any], now: Mapping[str, str], job: Job) -> None:
    """Refuse to resume an adapter on base weights other than those it was trained on.

    Args:
        saved: the checkpoint's metadata.
        now: `LoadedJob.frozen`.

    Raises:
        UserError: names the first file that differs.
    """
    for name, digest in saved.get("frozen", {}).items():
        if now.get(name, digest) != digest:
            hint = "restore the original weights, or start a new run without --resume"
            key = "model.weights" if job.model.pretrained is None else "model.pretrained"
            raise job.error(key, f"{name} is not what the checkpoint's adapter was trained for", hint=hint)
