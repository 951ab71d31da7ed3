"""Changes a job's settings to those that its model was shown to train correctly with, and says so.

The changed job is the one that the run stores, so workers, members and resumed runs do not check again.
"""

from __future__ import annotations

import warnings
from contextlib import suppress

from shoal.core.checks.trials import Execution
from shoal.core.checks.verdicts import Verdicts
from shoal.core.tasks import load_task
from shoal.errors import Notice
from shoal.job import Job, published
from shoal.job.model import NEXT_TOKEN, PRETRAINED, PRETRAINING_FACTORIES
from shoal.models.miniature import NoMiniature
from shoal.utils import registry

_FACTORIES = (PRETRAINED, *PRETRAINING_FACTORIES, "shoal.models.hugging_face:causal")
_OTHER: dict[Execution, Execution] = {"modules": "graph", "graph": "modules"}
_WHOLE = 'train it whole: plan.name = "data-parallel"'


def with_checked_model(job: Job, *, stored: Job | None = None) -> Job:
    """`job` with padding instead of packing, and with the model's own operators, where the model needs them.

    Args:
        stored: the job of the run that is resumed. Its packing stays, because it defines the order of the samples.

    Raises:
        UserError: the model can see the tokens that it is to predict, or cannot be loaded.
    """
    if not is_checked(job):
        return job
    task = load_task(job)
    if not (task.checked or _is_packed(job)):
        return job
    verdicts = Verdicts(job)
    may_pad = stored is None or not stored.data.pack
    try:
        if task.causal and job.model.loss == NEXT_TOKEN:
            _refuse_unless_causal(job, verdicts)
        if _is_packed(job) and (cause := verdicts.failure("packing")):
            action = "each record is padded instead (data.pack = false)" if may_pad else "start a fresh run to pad them"
            _notify(f"this architecture does not keep packed records apart: in a miniature, {cause}; {action}")
            job = job.with_values({"data.pack": False}) if may_pad else job
        if task.shares_prefixes and verdicts.failure("prefixes"):
            job = job.with_values({"model.share_prefixes": False})
        return _with_checked_kernels(job, verdicts) if task.checked else job
    except NoMiniature as error:
        return _with_safe_settings(job, str(error), may_pad=may_pad)


def without_unreachable_losses(job: Job) -> Job:
    """`job` without a balancing loss if its planner cuts the model: it needs the routers of all layers at once."""
    if not _balances(job) or getattr(registry.load("planners", job.plan.name), "whole", False):
        return job
    return job.with_values({"model.args": {**job.model.args, "output_router_logits": False}})


def refuse_lost_losses(job: Job, planned: Job) -> None:
    """Raise a `UserError` if `job` was `planned` `without_unreachable_losses` that it has."""
    if _balances(job) and not _balances(planned):
        problem = "the routers' balancing loss needs all layers on one device"
        hint = f"write model.args.output_router_logits = false to do without it, or {_WHOLE}"
        raise planned.error("plan.name", problem, hint=hint)


def _balances(job: Job) -> bool:
    return is_checked(job) and bool((published.configuration(job) or job.model.args).get("output_router_logits"))


def with_checked_execution(job: Job, planned: Execution) -> Job:
    """`job` if its stages compute what the whole model does when they run as `planned`; else with the other mode.

    Raises:
        UserError: neither mode reproduces the whole model, or the job insists on one that does not.
    """
    if not is_checked(job) or not load_task(job).checked or job.plan.layers is not None or job.model.local.wanted:
        return job
    verdicts = Verdicts(job)
    other = _OTHER[planned]
    try:
        cause = verdicts.failure("stages", planned, **_operators(job))
    except NoMiniature as error:
        _notify(f"it was not checked that the stages equal the whole model, for lack of a miniature ({error})")
        return job
    if not cause:
        return job
    problem = f"stages of this architecture differ from the whole model: in a miniature, {cause}"
    works = False
    with suppress(NoMiniature):
        works = not verdicts.failure("stages", other, **_operators(job))
    if not works:
        raise job.error("plan.name", problem, hint=_WHOLE)
    if job.plan.execution != "auto":
        raise job.error("plan.execution", problem, hint=f'write "{other}"')
    _notify(f'{problem}; using plan.execution = "{other}", which equals it')
    return job.with_values({"plan.execution": other})


def check_recomputation(job: Job) -> None:
    """Raise a `UserError` if activation checkpointing changes what the job's architecture computes."""
    if not is_checked(job) or not load_task(job).checked:
        return
    with suppress(NoMiniature):
        if cause := Verdicts(job).failure("recomputation", **_operators(job)):
            problem = f"this architecture does not work with activation checkpointing: in a miniature, {cause}"
            raise job.error("plan.recompute", problem, hint="write false, and lower batch.micro or data.sequence")


def is_checked(job: Job) -> bool:
    """Whether Shoal builds the model from a Hugging Face configuration. It cannot shrink what another factory makes."""
    return job.model.factory in _FACTORIES and (job.model.factory == PRETRAINED) == (job.model.pretrained is not None)


def _is_packed(job: Job) -> bool:
    return bool(job.data.pack) and job.data.source in ("records", "tokens") and load_task(job).continues_text


def _operators(job: Job) -> dict[str, bool]:
    """The arguments with which a trial computes as the job does."""
    adapt = job.model.adapt
    config = published.configuration(job)
    dtype = config.get("dtype", config.get("torch_dtype"))
    halves = adapt.name == "lora" and adapt.frozen == "published" and dtype in ("bfloat16", "float16")
    return {"fused": job.model.has_lean_kernels, "narrow": halves, "packed": _is_packed(job)}


def _refuse_unless_causal(job: Job, verdicts: Verdicts) -> None:
    key = "model.args.kind" if job.model.pretrained is None else "model.pretrained"
    if cause := verdicts.failure("causality"):
        problem = f"the model can see the tokens that it is to predict: in a miniature, {cause}"
        hint = 'for an encoder write model.task = "masked-lm", or model.args.is_decoder = true; else use another model'
        raise job.error(key, problem, hint=hint)
    if job.data.source == "records" and (cause := verdicts.failure("padding")):
        problem = f"the model's predictions depend on the length of the window: in a miniature, {cause}"
        raise job.error(key, problem, hint='train it on plain text (data.source = "files"), which is not padded')


def _with_checked_kernels(job: Job, verdicts: Verdicts) -> Job:
    operators = _operators(job)
    if not (operators["fused"] or operators["narrow"]) or not (cause := verdicts.failure("kernels", **operators)):
        return job
    plain = {"model.kernels": "plain"} if operators["fused"] else {}
    wide = {"model.adapt.frozen": "float32"} if operators["narrow"] else {}
    candidates = {
        'model.kernels = "plain"': job.with_values(plain),
        'model.adapt.frozen = "float32"': job.with_values(wide),
    }
    working = (name for name, each in candidates.items() if not verdicts.failure("kernels", **_operators(each)))
    chosen = next(working, " and ".join(candidates))
    _notify(f"Shoal's operators do not suit this architecture: in a miniature, {cause}; using {chosen}")
    return candidates.get(chosen) or job.with_values(plain | wide)


def _with_safe_settings(job: Job, cause: str, *, may_pad: bool) -> Job:
    changes = list[str]()
    if _is_packed(job) and may_pad:
        job = job.with_values({"data.pack": False})
        changes.append("data.pack = false")
    if load_task(job).shares_prefixes:
        job = job.with_values({"model.share_prefixes": False})
    if _operators(job)["fused"]:
        job = job.with_values({"model.kernels": "plain"})
        changes.append('model.kernels = "plain"')
    using = f"; using {' and '.join(changes)}" if changes else ""
    _notify(f"this architecture was not checked, because no miniature of it could be built ({cause}){using}")
    return job


def _notify(text: str) -> None:
    warnings.warn(text, Notice, stacklevel=3)
