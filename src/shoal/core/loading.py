"""Load a job's model, loss and dataset. Planners and workers use the same calls, so they see the same model."""

from __future__ import annotations

import hashlib
import json
import math
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import torch
from torch import Tensor, nn

from shoal import data, memory, models
from shoal.core import inputs, resolution
from shoal.core.costs import Loss
from shoal.core.graph import fake_tensors
from shoal.core.graph.layers import module_layers
from shoal.core.tasks import load_task
from shoal.data.packing import Packed
from shoal.data.sources import as_corpus
from shoal.data.tokenizer import file_of, has_tokenizer, load_tokenizer
from shoal.data.tokens import cache_folder
from shoal.errors import Notice, ShoalError, UserError
from shoal.job import Job, published
from shoal.job.model import PRETRAINED
from shoal.job.paths import value_of
from shoal.models import hugging_face, lean, local, lora, vocabulary, weight_files
from shoal.models.compact import compact
from shoal.models.losses import IGNORE, masked_token
from shoal.models.partial import if_partial
from shoal.models.trained import digests
from shoal.tasks import Task
from shoal.utils import added_tokens, cgroups, hub, placeholders, registry
from shoal.utils.gpu import AUTOCAST
from shoal.utils.imports import call, explained, resolve
from shoal.utils.tensors import is_base_weight, is_dense, pieces, plain, sketch

if TYPE_CHECKING:
    from shoal.core.graph.choice import Graph, Preference
    from shoal.core.graph.operators.capture import Captured

T = TypeVar("T")

DTYPES = {"float32": torch.float32, "bfloat16": torch.float32, "float16": torch.float32, "float64": torch.float64}
"""Dtype of parameters by ``run.precision``; the 16-bit ones mean float32 parameters under autocast."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LoadedJob:
    """A job's model, loss, dataset and task.

    Args:
        frozen: file name → digest of the base weights under an adapter.
        most_flops: a trial pass of more FLOPs raises `TooLarge`.
    """

    model: nn.Module
    loss: Loss
    corpus: data.Corpus
    task: Task
    frozen: Mapping[str, str] = field(default_factory=dict)
    most_flops: float = math.inf


def load(
    job: Job, *, device: torch.device | None = None, within: AbstractContextManager[object] | None = None
) -> LoadedJob:
    """Load what `job` names. Weights depend on ``run.seed`` alone.

    Args:
        within: entered while the model is made.

    Raises:
        UserError: the factory, the loss or the data cannot be used; names the job's key.
    """
    loaded = skeleton(job, within=within)
    placeholders.materialize(loaded.model, lambda tensor: tensor.to(device))
    return loaded if device is None else replace(loaded, model=loaded.model.to(device))


def skeleton(
    job: Job,
    *,
    within: AbstractContextManager[object] | None = None,
    weights: bool = True,
    corpus: data.Corpus | None = None,
) -> LoadedJob:
    """As `load`, but the weights of ``model.pretrained`` are placeholders; see `shoal.utils.placeholders`.

    Args:
        weights: they will be read, so those of a model on the Hub must be downloaded.
        corpus: instead of the job's, such as that of `outline`.
    """
    inputs.restore_model(job)
    return _with_model(published.pinned(job, weights=weights), load_corpus(job) if corpus is None else corpus, within)


def base_skeleton(job: Job) -> nn.Module:
    """The job's model before it gets an adapter, to be read only. A `resolution` makes its `preview` from it."""
    inputs.restore_model(job)
    job = published.pinned(job, weights=False)
    return _base(load_task(job), load_corpus(job), keep=_has_placeholders(job))[0]


def preview(job: Job) -> LoadedJob:
    """A `skeleton` whose weights are not downloaded, to be read only. A `resolution` passes it on to `inspect_job`."""
    inputs.restore_model(job)
    return _preview(published.pinned(job, weights=False), load_corpus(job), keep=_has_placeholders(job))


def unloaded(job: Job, *, weights: bool = True, corpus: data.Corpus | None = None) -> LoadedJob:
    """For callers that need only some tensors at a time: a `skeleton`, or a file-backed model if it is large."""
    within = None if _has_placeholders(job) else memory.spilling(cache_folder(), fake_tensors.LARGE_BYTES)
    return skeleton(job, within=within, weights=weights, corpus=corpus)


def outline(job: Job) -> data.Corpus:
    """A corpus with which the model of a run can be built and prompted, without reading its data if possible."""
    record = inputs.record_in(job.inputs)
    if record is None or record.outline is None or job.model.local.wanted:  # auxiliary heads are sized by a batch
        return load_corpus(job)
    return inputs.OutlinedCorpus(record.outline)


def inspect_job(job: Job, find: Callable[[LoadedJob], T]) -> T:
    """Call `find` on the loaded job, where only shapes matter.

    A large model is built with fake tensors. If its code needs values, it is really built after a notice, if it fits.

    Raises:
        UserError: as `load`, and as `find`.
    """
    inputs.restore_model(job)
    corpus = load_corpus(job)
    lazy = _has_placeholders(job)
    seen = None
    nbytes = 0
    with suppress(fake_tensors.TooLarge):
        with fake_tensors.collecting_later():  # imports, too, make many objects that stay
            first = _preview(job, corpus, keep=False) if lazy else _with_model(job, corpus, fake_tensors.only_small())
        if not lazy or (_bytes_of(first.model) <= fake_tensors.LARGE_BYTES and _has_weights(job)):
            placeholders.materialize(first.model)
            return find(replace(first, most_flops=fake_tensors.LARGE_FLOPS))
        seen = first
    try:
        with fake_tensors.collecting_later():
            seen = seen or _with_model(job, corpus, None if lazy else fake_tensors.mode())
            if lazy:
                fake_tensors.strip(seen.model)
            nbytes = _bytes_of(seen.model)
            return find(seen)
    except Exception as error:
        cause = _first_cause(error)
        if isinstance(cause, ShoalError):
            raise
        if (
            lazy
            and (nbytes > fake_tensors.LARGE_BYTES or not _has_weights(job))
            and not fake_tensors.needs_values(cause)
        ):
            raise
        _announce_building(job, nbytes, cause)
    return find(load(job))


def _announce_building(job: Job, nbytes: int, cause: BaseException) -> None:
    """Say that the whole model will be built for planning. `nbytes` is 0 where its size is unknown.

    Raises:
        UserError: its weights are not here, or it would take more than half of this machine's memory.
    """
    why = f"{type(cause).__name__}: {str(cause).strip().partition(chr(10))[0][:160]}"
    problem = f"the model cannot be planned from its shapes alone ({why})"
    if _has_placeholders(job) and not _has_weights(job):
        hint = "download its weights first: `shoal train` does, for a name on the Hub"
        raise UserError(problem, key="model.pretrained", value=job.model.pretrained, hint=hint) from cause
    if nbytes > cgroups.memory_bytes() / 2:
        hint = "plan on a machine with more memory, or remove what reads tensor values in Python"
        raise UserError(f"{problem}, and its {nbytes / 1e9:.3g} GB do not fit here", key="model", hint=hint) from cause
    if not 0 < nbytes <= fake_tensors.LARGE_BYTES:
        size = f" ({nbytes / 1e9:.3g} GB)" if nbytes else ""
        warnings.warn(f"{problem}, so all of it is built{size}", Notice, stacklevel=3)


def _bytes_of(model: nn.Module) -> int:
    return sum(p.numel() * p.element_size() for p in model.parameters())


def _has_placeholders(job: Job) -> bool:
    return job.model.factory == PRETRAINED and job.model.pretrained is not None


def _has_weights(job: Job) -> bool:
    return hub.has_weights(published.model_folder(job))


def _with_model(job: Job, corpus: data.Corpus, within: AbstractContextManager[object] | None = None) -> LoadedJob:
    task = load_task(job)
    loss = task.loss()
    model = _build(task, corpus, within, then=partial(_begin, task.job, corpus, _labelled(corpus)))
    return _assemble(task, corpus, model, loss)


def _preview(job: Job, corpus: data.Corpus, *, keep: bool) -> LoadedJob:
    """As `_with_model`, in two steps whose results a `resolution` shares."""
    task = load_task(job)
    job = task.job

    def key() -> str:
        tables = job.model_dump(mode="json", include={"model": True, "data": True, "run": {"seed"}})
        return repr(("skeleton", _base_key(task, corpus), tables, job.run.precision == "float64", _may_slice(job)))

    def make() -> LoadedJob:
        loss = task.loss()
        labelled = _labelled(corpus)
        model, random_state = _base(task, corpus, keep=False)
        with torch.random.fork_rng(devices=[]), explained(job.model.factory, key="model.factory"):
            torch.set_rng_state(random_state)
            model = _begin(job, corpus, labelled, model)
        return _assemble(task, corpus, model, loss)

    return resolution.shared(key, make, keep=lambda _: keep)


def _base(task: Task, corpus: data.Corpus, *, keep: bool) -> tuple[nn.Module, Tensor]:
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
    readable = _has_placeholders(job) and _has_weights(job)  # placeholders know only the files that were there
    return repr(("base", job.folder, job.model.factory, _factory_arguments(task, corpus), job.run.seed, readable))


def _factory_arguments(task: Task, corpus: data.Corpus) -> tuple[dict[str, Any], dict[str, Any]]:
    """The `args` and the `context` of `shoal.models.build`."""
    job = task.job
    args = dict(job.model.args)
    context: dict[str, Any] = {"vocab": corpus.vocab, "sequence": job.data.sequence, **task.factory_arguments(corpus)}
    if job.model.pretrained is not None:
        args["folder"] = _initial_weights(job)
        context["fresh"] = job.model.fresh
        if _has_placeholders(job):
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
    if adapt.name == "lora":
        settings = adapt.model_dump(include={"rank", "alpha", "dropout", "targets", "routers"})
        settings |= {"tokens": _new_tokens(job, corpus, model), "initial": adapt.initial and job.base / adapt.initial}
        model = lora.adapt(
            model, **settings, freeze_a=adapt.average == "frozen-a", whole=load_task(job).before_adapting(model)
        )
        plain_float = not _has_placeholders(job) or job.run.precision == "float64" or _may_slice(job)
        if adapt.frozen != "float32" and not (adapt.frozen == "published" and plain_float):
            placeholders.narrow(model)  # only now: `peft` rounds new adapters to the dtype of their layers
            if job.model.kernels == "legacy" and adapt.frozen != "published":
                lora.round_to_base(model)
            model = compact(model, adapt.frozen, legacy=job.model.kernels == "legacy")
    if job.model.local.wanted:
        _make_heads(job, corpus, model)
    fused = job.model.pretrained is not None and job.model.kernels == "lean" and not _may_slice(job)
    lean.apply(model, fused=fused, labelled=labelled)
    return model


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
    return float((targets != IGNORE).mean())


def _may_slice(job: Job) -> bool:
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
    if job.data.rendering == 1 and not file_of(folder).is_file():  # such a run was accepted, and may be resumed
        return
    if not has_tokenizer(folder):
        size = published.configuration(job).get("vocab_size")
        if named == "bytes" and job.data.source in published.TEXT_SOURCES and isinstance(size, int) and size > 4096:
            problem = f"bytes mean nothing to a model that was trained with {size} tokens"
            raise UserError(problem, key="data.tokenizer", value=named, hint="name the model's own tokenizer")
        return
    own = load_tokenizer(str(folder), job.base, job.data.rendering)
    used = job.base / published.tokenizer(job)
    if own.vocab != corpus.vocab and "vocab_size" not in job.model.args and not added_tokens.extends(used, folder):
        problem = f"the data's vocabulary has {corpus.vocab} tokens, but the pretrained model's has {own.vocab}"
        raise UserError(problem, key="data.tokenizer", value=named, hint="leave it out, to use the model's own")


def _first_cause(error: BaseException) -> BaseException:
    while (cause := error.__cause__ or error.__context__) is not None:
        error = cause
    return error


_captured: dict[str, Any] = {}  # the last job's graph, which simulated workers share


def capture(job: Job, loaded: LoadedJob) -> Graph:
    """The graph of the job's model and loss that its planner cuts. Cached for the last model.

    Raises:
        UserError: the model cannot be cut.
    """
    from shoal.core.graph.choice import graph_of  # torch.export takes a second to import

    key = _graph_key(job, loaded, prefer := _preference(job))
    if key not in _captured:
        how = {"autocast": job.run.precision in AUTOCAST, "in_a_row": job.plan.layers, "prefer": prefer}
        graph = graph_of(loaded.model, loaded.loss, _trial_batch(job, loaded), most_flops=loaded.most_flops, **how)
        _captured.clear()
        _captured[key] = graph
    return _captured[key]


def capture_operators(job: Job, loaded: LoadedJob) -> Captured:
    """The operator graph, for stages that were planned on it and do not run the model's own modules."""
    from shoal.core.graph.operators import capture as capturing

    planned = _captured.get(_graph_key(job, loaded, _preference(job)))
    key = _graph_key(job, loaded, "run")
    if isinstance(planned, capturing.Captured):
        return planned
    if key not in _captured:
        batch = fake_tensors.like(_trial_batch(job, loaded), loaded.model)
        autocast = job.run.precision in AUTOCAST
        graph = capturing.capture(loaded.model, loaded.loss, batch, autocast=autocast, in_a_row=job.plan.layers)
        _captured.clear()
        _captured[key] = graph
    return _captured[key]


def _preference(job: Job) -> Preference:
    """Published models are planned by modules, which is quick, unless the planner looks inside layers."""
    if job.plan.execution != "auto":
        return "only modules" if job.plan.execution == "modules" else "only operators"
    if load_task(job).makes_batches:  # an operator graph cannot generate
        return "only modules"
    known = job.plan.name in registry.names("planners")
    if not known or getattr(registry.load("planners", job.plan.name), "cuts_inside_layers", False):
        return "operators"
    return "any" if job.model.pretrained is None else "modules"


def _graph_key(job: Job, loaded: LoadedJob, purpose: str) -> str:
    tables = {"model": True, "data": True, "folder": True, "run": {"seed", "precision"}, "plan": {"layers"}}
    described = job.model_dump(mode="json", include=tables)
    how = [fake_tensors.has_fake_parameters(loaded.model), _may_slice(job), lean.attention.planning_for_gpu.get()]
    return json.dumps([*how, purpose, described], sort_keys=True)


def _trial_batch(job: Job, loaded: LoadedJob) -> tuple[Tensor, ...]:
    samples = loaded.corpus.train
    batch = samples.batch([k % len(samples) for k in range(max(2, min(3, len(samples))))])
    return tuple(t.to(DTYPES[job.run.precision]) if t.is_floating_point() else t for t in batch)


_shared: dict[int, data.Corpus | None] = {}  # by the `id` of a job inside `sharing_corpus`


@contextmanager
def sharing_corpus(job: Job) -> Iterator[None]:
    """Inside, the corpus of `job` is loaded once for all simulated workers, unless it is iterable and so has state."""
    _shared[id(job)] = None
    try:
        yield
    finally:
        _shared.pop(id(job), None)


def load_corpus(job: Job) -> data.Corpus:
    """The dataset of `job`. A run whose files have changed or gone reads its own copy.

    Raises:
        UserError: the corpus cannot be loaded or has no samples.
    """
    if (corpus := _shared.get(id(job))) is not None:
        return corpus
    task = load_task(inputs.with_available_data(job))
    corpus = resolution.shared(partial(_corpus_key, task.job), partial(_open_corpus, task), keep=_is_stateless)
    if id(job) in _shared and _is_stateless(corpus):
        _shared[id(job)] = corpus
    return corpus


def _is_stateless(corpus: data.Corpus) -> bool:
    return not any(getattr(part, "in_order", False) for part in (corpus.train, corpus.held_out))


def _corpus_key(job: Job) -> str:
    """The settings that a corpus may depend on. A branch on the Hub is the same as its commit."""
    model = job.model.model_dump(exclude={"adapt", "kernels"})
    if job.model.pretrained is not None:
        with suppress(UserError):  # loading reports it
            model["revision"] = published.model_folder(job).name
    return repr(("corpus", job.folder, model, job.data.model_dump(), job.run.seed))


def _open_corpus(task: Task) -> data.Corpus:
    job = task.job
    has_own_source = ":" in job.data.source
    if job.data.labels is not None and (has_own_source or not task.classifies):
        raise UserError("only a classifier of records or images has classes", key="data.labels", hint="leave it out")
    culprit = "model.task" if ":" in task.name and not has_own_source else "data.source"
    with explained(value_of(job, culprit), key=culprit):
        corpus: Any = task.corpus()
    if ":" in task.name:
        corpus = as_corpus(corpus, task.name, key="model.task", held_out=job.data.held_out)
    if len(corpus.train) == 0:
        raise UserError("no training samples", key="data", hint="give more data or a shorter data.sequence")
    return corpus


def describe(model: nn.Module, checkpoint: str = "") -> list[tuple[str, str]]:
    """(name, description) of every parameter and buffer, in order: shape, dtype, "given" or "fixed" unless it is
    trained, a `sketch` of floating-point values, and a digest of the values.

    Args:
        checkpoint: the digest of the files that placeholders read, which stands for their values.
    """

    def one(t: Tensor) -> str:
        kind = "" if t.requires_grad else "given" if is_base_weight(t) else "fixed"
        values = (checkpoint,) if placeholders.is_placeholder(t) else (sketch(t), digest_of([t]))
        return " ".join(filter(None, (str(tuple(t.shape)), str(t.dtype), kind, *values)))

    return [(name, one(t)) for name, t in (*model.named_parameters(), *model.named_buffers())]


def checkpoint_digest(job: Job) -> str:
    """A digest of the files that the placeholders of the job's `skeleton` read; empty if it has none.

    Raises:
        UserError: they are missing or damaged.
    """
    if not _has_placeholders(job):
        return ""
    folder = published.model_folder(job)
    if (known := if_partial(folder)) is not None:
        return known.checkpoint
    if not (sources := hugging_face.sources_in(folder)):
        raise hugging_face.no_weights(folder)
    return weight_files.digest(sources)


def digest_of(tensors: list[Tensor]) -> str:
    """A digest of the tensors' bytes: equal digests mean equal to the bit."""
    h = hashlib.sha256()
    for piece in (piece for t in tensors for piece in ([t] if is_dense(t) else pieces(t))):
        flat = plain(piece).cpu().contiguous()
        h.update(flat.reshape(-1).view(torch.uint8).numpy().data if flat.numel() else b"")
        memory.evict(piece)
    return h.hexdigest()[:16]


def model_digest(model: nn.Module) -> str:
    """A digest of the names, shapes and dtypes of all parameters and buffers, which ties a plan to its model."""
    named = [*model.named_parameters(), *model.named_buffers()]
    signature = [(name, tuple(t.shape), str(t.dtype)) for name, t in named]
    return hashlib.sha256(repr(signature).encode()).hexdigest()[:16]
