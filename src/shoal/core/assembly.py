"""Builds a job's model for its corpus: calls the factory, and adds the weights, adapters and heads that it names."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from shoal import data, models
from shoal.core import inputs, resolution
from shoal.core.costs import Loss
from shoal.core.graph import fake_tensors
from shoal.core.graph.layers import module_layers
from shoal.core.tasks import load_task
from shoal.data.packing import Packed, fill_of
from shoal.data.tokenizer import has_tokenizer, load_tokenizer
from shoal.devices import kernels
from shoal.errors import Notice, UserError
from shoal.hub import added_tokens, repositories
from shoal.job import Job, published
from shoal.job.model import PRETRAINED
from shoal.models import freezing, lean, local, multimodal, vocabulary
from shoal.models.adapters import lora
from shoal.models.frozen.compact import compact
from shoal.models.losses import IGNORE, masked_token
from shoal.models.trained import digests
from shoal.tasks import Task
from shoal.tensors import placeholders
from shoal.utils import registry
from shoal.utils.imports import call, explained, resolve


@dataclass(frozen=True, slots=True, kw_only=True)
class LoadedJob:
    """A job's model, loss, dataset and task.

    Args:
        frozen: file name → digest of the base weights under an adapter.
        most_flops: a trial pass of more FLOPs raises `TooLarge`.
        compiled: makes the context in which a training pass uses the model's compiled blocks, if it has any.
    """

    model: nn.Module
    loss: Loss
    corpus: data.Corpus
    task: Task
    frozen: Mapping[str, str] = field(default_factory=dict)
    most_flops: float = math.inf
    compiled: Callable[[], AbstractContextManager[object]] = nullcontext


def has_placeholders(job: Job) -> bool:
    return job.model.factory == PRETRAINED and job.model.pretrained is not None


def has_weights(job: Job) -> bool:
    return repositories.has_weights(published.model_folder(job))


def with_model(job: Job, corpus: data.Corpus, within: AbstractContextManager[object] | None = None) -> LoadedJob:
    task = load_task(job)
    loss = task.loss()
    model = _build(task, corpus, within, then=partial(_begin, task.job, corpus, _labelled(corpus)))
    return _assemble(task, corpus, model, loss)


def preview(job: Job, corpus: data.Corpus, *, keep: Callable[[LoadedJob], bool]) -> LoadedJob:
    """As `with_model`, in two steps whose results a `resolution` shares; `keep` is as for `resolution.shared`."""
    task = load_task(job)
    job = task.job

    def key() -> str:
        tables = job.model_dump(mode="json", include={"model": True, "data": True, "grpo": True, "run": {"seed"}})
        return repr(("skeleton", _base_key(task, corpus), tables, job.run.precision == "float64", may_slice(job)))

    def make() -> LoadedJob:
        loss = task.loss()
        labelled = _labelled(corpus)
        model, random_state = base(task, corpus, keep=False)
        with torch.random.fork_rng(devices=[]), explained(job.model.factory, key="model.factory"):
            torch.set_rng_state(random_state)
            with fake_tensors.Uninitialised() if _has_only_shapes(job, model) else nullcontext():
                model = _begin(job, corpus, labelled, model)
        return _assemble(task, corpus, model, loss)

    return resolution.shared(key, make, keep=keep)


def _has_only_shapes(job: Job, model: nn.Module) -> bool:
    """Whether `model` is too large to be run for real in a preview, even in 4 bits."""
    count = sum(parameter.numel() for parameter in model.parameters())
    return has_placeholders(job) and count / 2 > fake_tensors.LARGE_BYTES


def base(task: Task, corpus: data.Corpus, *, keep: bool) -> tuple[nn.Module, Tensor]:
    """What the factory returns, and the state of the random generator after it."""

    def make() -> tuple[nn.Module, Tensor]:
        states: list[Tensor] = []

        def note_state(model: nn.Module) -> nn.Module:
            states.append(torch.get_rng_state())
            return model

        model = _build(task, corpus, None, then=note_state)
        return model, states[0]

    return resolution.shared(partial(_base_key, task, corpus), make, keep=lambda _: keep)


def _base_key(task: Task, corpus: data.Corpus) -> str:
    job = task.job
    readable = has_placeholders(job) and has_weights(job)  # placeholders know only the files that were there
    return repr(("base", job.folder, job.model.factory, _factory_arguments(task, corpus), job.run.seed, readable))


def _factory_arguments(task: Task, corpus: data.Corpus) -> tuple[dict[str, Any], dict[str, Any]]:
    """The `args` and the `context` of `shoal.models.build`."""
    job = task.job
    args = dict(job.model.args)
    context: dict[str, Any] = {"vocab": corpus.vocab, "sequence": job.data.sequence, **task.factory_arguments(corpus)}
    if job.model.pretrained is not None:
        args["folder"] = _initial_weights(job)
        context["fresh"] = job.model.fresh
        if has_placeholders(job):
            context["skeleton"] = True
        else:
            context["as_saved"] = job.model.adapt.frozen not in ("published", "float32")
    if job.model.local.wanted:
        context["tied"] = False  # the first part and the last would share the embedding
    return args, {name: value for name, value in context.items() if value is not None}


def _initial_weights(job: Job) -> Path | None:
    if job.model.pretrained is not None:
        return published.model_folder(job, weights=job.model.factory != PRETRAINED)
    return job.base / job.model.weights if job.model.weights else None


def _build(
    task: Task,
    corpus: data.Corpus,
    within: AbstractContextManager[object] | None,
    *,
    then: Callable[[nn.Module], nn.Module],
) -> nn.Module:
    job = task.job
    if job.model.pretrained is not None:
        _check_tokens(job, corpus)
    args, context = _factory_arguments(task, corpus)
    factory = job.model.factory
    with explained(factory, key="model.factory"):
        return models.build(factory, args, seed=job.run.seed, base=job.base, context=context, within=within, then=then)


def _assemble(task: Task, corpus: data.Corpus, model: nn.Module, loss: Loss) -> LoadedJob:
    job = task.job
    if job.run.precision == "float64":
        model = fake_tensors.cast(model, torch.float64)
    model.train()
    if loss is masked_token and isinstance(corpus.train, Packed):
        problem = "the masked-token loss needs windows full of text, but records are padded"
        hint = 'write loss = "shoal.models.losses:next_token", or source = "files" for plain texts'
        raise UserError(problem, key="model.loss", hint=hint)
    initial = _initial_weights(job) if job.model.adapt.name != "none" else None
    frozen = digests(initial) if initial else {}
    if job.model.local.wanted:
        loss = local.LocalLoss(loss)
    return LoadedJob(model=model, loss=loss, corpus=corpus, task=task, frozen=frozen)


def _begin(job: Job, corpus: data.Corpus, labelled: float, model: nn.Module) -> nn.Module:
    """Give `model` the weights, adapters and heads that the job names."""
    if job.model.weights is not None and not fake_tensors.has_fake_parameters(model):
        models.load_into(model, job.base / job.model.weights, fresh=job.model.fresh or ())
    adapt = job.model.adapt
    towers = frozen_towers(job, model)
    for path in towers:
        model.get_submodule(path).requires_grad_(False)
    patterns = job.model.freeze or ()
    if adapt.name != "lora":
        freezing.freeze(model, patterns)
    else:
        settings = adapt.model_dump(include={"rank", "alpha", "dropout", "targets", "routers", "experts"})
        frozen = freezing.frozen_modules(model, patterns)
        named = [f"{target}." for target in adapt.targets or ()]
        spared = [path for path in frozen if not any(target.startswith(f"{path}.") for target in named)]
        settings["spared"] = [*towers, *spared]
        settings |= {"tokens": _new_tokens(job, corpus, model), "initial": adapt.initial and job.base / adapt.initial}
        whole = [path for path in load_task(job).before_adapting(model) if path not in frozen]
        inner = model
        if adapt.initial is None:
            freezing.freeze(inner, patterns)
        model = lora.adapt(inner, **settings, freeze_a=adapt.average == "frozen-a", whole=whole)
        if adapt.initial is not None:  # the patterns may name the adapter's own parameters
            freezing.freeze(inner, patterns)
        _note_experts(job, model)
        plain_float = not has_placeholders(job) or job.run.precision == "float64" or may_slice(job)
        if adapt.frozen != "float32" and not (adapt.frozen == "published" and plain_float):
            placeholders.narrow(model)  # only now: `peft` rounds new adapters to the dtype of their layers
            model = compact(model, adapt.frozen)
    if job.model.local.wanted:
        _make_heads(job, corpus, model)
    fused = job.model.has_lean_kernels and not may_slice(job) and not kernels.are_plain()
    lean.apply(model, fused=fused, labelled=labelled, fastest=job.model.kernels == "fused")
    return model


def _note_experts(job: Job, model: nn.Module) -> None:
    """Say what has adapters in a mixture of experts, unless the job has decided that itself."""
    coverage = lora.coverage(model)
    if coverage and coverage.has_experts and job.source.value(("model", "adapt", "experts")) is None:
        warnings.warn(coverage.text, Notice, stacklevel=2)


def frozen_towers(job: Job, model: nn.Module) -> list[str]:
    """The paths of the modules of a multimodal `model` that the job does not train."""
    reads_text = job.data.source in published.TEXT_SOURCES and load_task(job).continues_text
    return multimodal.towers(model) if reads_text and has_placeholders(job) and not job.model.towers else []


def _new_tokens(job: Job, corpus: data.Corpus, model: nn.Module) -> list[int]:
    """The ids whose embeddings an adapter must learn. Spare tokens that the data never uses need none."""
    grown = vocabulary.new_tokens(model)
    added = published.added_ids(job)
    largest = inputs.largest_token(corpus)
    unused = largest is not None and largest < grown.start and not job.data.private
    return [] if unused and not added else sorted({*grown, *added})


def _labelled(corpus: data.Corpus) -> float:
    """The fraction of positions that have a target, sampled from windows across the dataset."""
    if not isinstance(windows := corpus.train, Packed):
        return 1.0
    targets = windows.batch(range(0, len(windows), -(-len(windows) // 64)))[1].numpy()
    return min(1.0, float((targets != IGNORE).mean()) / fill_of(corpus))


def may_slice(job: Job) -> bool:
    """Whether the planner divides weights among devices, which it can do only in torch's own float operators."""
    known = job.plan.name in registry.names("planners")
    slices = known and getattr(registry.load("planners", job.plan.name), "slices_weights", False)
    return bool(slices(job.options["planners"]) if callable(slices) else slices)


def _make_heads(job: Job, corpus: data.Corpus, model: nn.Module) -> None:
    """Attach an auxiliary head to each part of `model` that trains with a local loss."""
    settings = job.model.local
    make = resolve(settings.head, key="model.local.head", base=job.base)

    def head(value: Tensor, output: Tensor) -> nn.Module:
        module: nn.Module = call(make, {}, key="model.local.head", context={"value": value, "output": output})
        return module

    after = settings.after or local.ends(module_layers(model), settings.parts)
    local.attach(model, load_task(job).loss(), fake_tensors.like(corpus.train.batch([0]), model), after, head)


def _check_tokens(job: Job, corpus: data.Corpus) -> None:
    """Refuse data that was tokenised with another tokenizer than the pretrained model's."""
    folder = published.model_folder(job)
    named = job.data.tokenizer
    if corpus.vocab is None or named == job.model.pretrained:
        return
    if not has_tokenizer(folder):
        size = published.configuration(job).get("vocab_size")
        if named == "bytes" and job.data.source in published.TEXT_SOURCES and isinstance(size, int) and size > 4096:
            problem = f"bytes mean nothing to a model that was trained with {size} tokens"
            raise UserError(problem, key="data.tokenizer", value=named, hint="name the model's own tokenizer")
        return
    own = load_tokenizer(str(folder), job.base)
    used = job.base / published.tokenizer(job)
    if own.vocab != corpus.vocab and "vocab_size" not in job.model.args and not added_tokens.extends(used, folder):
        problem = f"the data's vocabulary has {corpus.vocab} tokens, but the pretrained model's has {own.vocab}"
        raise UserError(problem, key="data.tokenizer", value=named, hint="leave it out, to use the model's own")


def keeps_base_model(job: Job) -> bool:
    """Whether switching the adapter off gives the model with which training began."""
    model = job.model
    if model.adapt.name != "lora" or model.adapt.initial is not None:
        return False
    return model.pretrained is not None and model.weights is None
