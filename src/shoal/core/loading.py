"""Load a job's model, loss and dataset. Planners and workers use the same calls, so they see the same model."""

from __future__ import annotations

import hashlib
import json
import math
import warnings
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import replace
from fractions import Fraction
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from shoal import data, memory
from shoal.core import assembly, inputs, resolution
from shoal.core.assembly import LoadedJob
from shoal.core.graph import fake_tensors
from shoal.core.tasks import load_task
from shoal.data.sources import as_corpus
from shoal.data.tokens import cache_folder
from shoal.devices import kernels
from shoal.devices.gpu import AUTOCAST
from shoal.errors import Notice, ShoalError, UserError
from shoal.job import Job, published
from shoal.job.paths import value_of
from shoal.models import hugging_face, weight_files
from shoal.models.partial import if_partial
from shoal.tasks import Task
from shoal.tensors import placeholders
from shoal.tensors.storage import is_base_weight, is_dense, pieces, plain, sketch
from shoal.utils import cgroups, registry
from shoal.utils.imports import explained

if TYPE_CHECKING:
    from shoal.core.graph.choice import Graph, Preference
    from shoal.core.graph.operators.capture import Captured


DTYPES = dict.fromkeys(("float32", "bfloat16", "float16", "auto"), torch.float32) | {"float64": torch.float64}
"""Dtype of parameters by ``run.precision``; the 16-bit ones mean float32 parameters under autocast."""


def load(job: Job, *, device: torch.device | None = None) -> LoadedJob:
    """Load what `job` names. Weights depend on ``run.seed`` alone.

    Raises:
        UserError: the factory, the loss or the data cannot be used; names the job's key.
    """
    loaded = skeleton(job)
    placeholders.materialize(loaded.model, lambda tensor: tensor.to(device))
    return loaded if device is None else replace(loaded, model=loaded.model.to(device))


def skeleton(
    job: Job,
    *,
    within: AbstractContextManager[object] | None = None,
    weights: bool = True,
    corpus: data.Corpus | None = None,
) -> LoadedJob:
    """As `load`, but the weights of ``model.pretrained`` are placeholders; see `shoal.tensors.placeholders`.

    Args:
        within: entered while the model is made.
        weights: they will be read, so those of a model on the Hub must be downloaded.
        corpus: instead of the job's, such as that of `outline`.
    """
    inputs.restore_model(job)
    return assembly.with_model(
        published.pinned(job, weights=weights), load_corpus(job) if corpus is None else corpus, within
    )


def base_skeleton(job: Job) -> nn.Module:
    """The job's model before it gets an adapter, to be read only. A `resolution` makes its `preview` from it."""
    inputs.restore_model(job)
    job = published.pinned(job, weights=False)
    return assembly.base(load_task(job), load_corpus(job), keep=assembly.has_placeholders(job))[0]


def preview(job: Job) -> LoadedJob:
    """A `skeleton` whose weights are not downloaded, to be read only. A `resolution` passes it on to `inspect_job`.

    A large model of transformers that has no saved weights gets fake tensors.
    """
    inputs.restore_model(job)
    if job.model.uses_transformers and job.model.pretrained is None:
        return inspect_job(job, lambda loaded: loaded)
    lazy = assembly.has_placeholders(job)
    return assembly.preview(published.pinned(job, weights=False), load_corpus(job), keep=lambda _: lazy)


def unloaded(job: Job, *, weights: bool = True, corpus: data.Corpus | None = None) -> LoadedJob:
    """For callers that need only some tensors at a time: a `skeleton`, or a file-backed model if it is large."""
    within = None if assembly.has_placeholders(job) else memory.spilling(cache_folder(), fake_tensors.LARGE_BYTES)
    return skeleton(job, within=within, weights=weights, corpus=corpus)


def outline(job: Job) -> data.Corpus:
    """A corpus with which the model of a run can be built and prompted, without reading its data if possible."""
    record = inputs.record_in(job.inputs)
    if record is None or record.outline is None or job.model.local.wanted:  # auxiliary heads are sized by a batch
        return load_corpus(job)
    return inputs.OutlinedCorpus(record.outline)


def inspect_job[T](job: Job, find: Callable[[LoadedJob], T]) -> T:
    """Call `find` on the loaded job, where only shapes matter.

    A large model is built with fake tensors. If its code needs values, it is really built after a notice, if it fits.

    Raises:
        UserError: as `load`, and as `find`.
    """
    return inputs.with_restored_model(job, partial(_inspect, job, find))


def _inspect[T](job: Job, find: Callable[[LoadedJob], T]) -> T:
    corpus = load_corpus(job)
    lazy = assembly.has_placeholders(job)
    seen = None
    nbytes = 0

    def stays_fake(loaded: LoadedJob) -> bool:
        is_large = _bytes_of(loaded.model) > fake_tensors.LARGE_BYTES or job.data.sequence > fake_tensors.LONG_SEQUENCE
        return lazy and (is_large or not assembly.has_weights(job))

    with suppress(fake_tensors.TooLarge):
        with fake_tensors.collecting_later():  # imports, too, make many objects that stay
            first = (
                assembly.preview(job, corpus, keep=stays_fake)
                if lazy
                else assembly.with_model(job, corpus, fake_tensors.only_small())
            )
        if not stays_fake(first):
            placeholders.materialize(first.model)
            return find(replace(first, most_flops=fake_tensors.LARGE_FLOPS))
        seen = first
    try:
        with fake_tensors.collecting_later():
            seen = seen or assembly.with_model(job, corpus, None if lazy else fake_tensors.mode())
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
            and (nbytes > fake_tensors.LARGE_BYTES or not assembly.has_weights(job))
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
    if assembly.has_placeholders(job) and not assembly.has_weights(job):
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
        graph = graph_of(loaded.model, loaded.loss, _trial_batch(loaded), most_flops=loaded.most_flops, **how)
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
        batch = fake_tensors.like(_trial_batch(loaded), loaded.model)
        autocast = job.run.precision in AUTOCAST
        graph = capturing.capture(loaded.model, loaded.loss, batch, autocast=autocast, in_a_row=job.plan.layers)
        _captured.clear()
        _captured[key] = graph
    return _captured[key]


def _preference(job: Job) -> Preference:
    """Models of transformers are planned by modules, which is quick, unless the planner looks inside layers."""
    if job.plan.execution != "auto":
        return "only modules" if job.plan.execution == "modules" else "only operators"
    if load_task(job).makes_batches:  # an operator graph cannot generate
        return "only modules"
    known = job.plan.name in registry.names("planners")
    if not known or getattr(registry.load("planners", job.plan.name), "cuts_inside_layers", False):
        return "operators"
    return "modules" if job.model.uses_transformers else "any"


def _graph_key(job: Job, loaded: LoadedJob, purpose: str) -> str:
    tables = {
        "model": True,
        "data": True,
        "grpo": True,
        "folder": True,
        "run": {"seed", "precision"},
        "plan": {"layers"},
    }
    described = job.model_dump(mode="json", include=tables)
    how = [
        fake_tensors.has_fake_parameters(loaded.model),
        assembly.may_slice(job),
        kernels.planning_for_gpu.get(),
    ]
    return json.dumps([*how, purpose, described], sort_keys=True)


def _trial_batch(loaded: LoadedJob) -> tuple[Tensor, ...]:
    return sample_batch(loaded, max(2, min(3, len(loaded.corpus.train))))


def sample_batch(loaded: LoadedJob, samples: int) -> tuple[Tensor, ...]:
    """The first training samples, as a worker passes them to the model."""
    train = loaded.corpus.train
    dtype = DTYPES[loaded.task.job.run.precision]
    batch = train.batch([k % len(train) for k in range(samples)])
    return tuple(tensor.to(dtype) if tensor.is_floating_point() else tensor for tensor in batch)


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


def with_steps(job: Job) -> Job:
    """`job` with the steps that ``run.epochs`` takes, rounded up. Steps that are set on the command line win.

    Raises:
        UserError: the data cannot be loaded, or has no length.
    """
    if job.run.epochs is None:
        return job
    if job.source.is_typed(("run", "steps")) and not job.source.is_typed(("run", "epochs")):
        return job.with_values({"run.epochs": None})
    train = load_corpus(job).train
    if getattr(train, "in_order", False):
        hint = "write run.steps instead"
        raise UserError("an iterable dataset has no length", key="run.epochs", value=job.run.epochs, hint=hint)
    steps = math.ceil(Fraction(str(job.run.epochs)) * len(train) / job.batch.size)
    if job.data.private and job.data.split is None:
        problem = "members with private data have different amounts of it, but all take the same steps"
        hint = f"write run.steps; {steps:,} steps draw that many times the samples of your own data"
        raise UserError(problem, key="run.epochs", value=job.run.epochs, hint=hint)
    return job.with_values({"run.steps": steps})


def _is_stateless(corpus: data.Corpus) -> bool:
    return not any(getattr(part, "in_order", False) for part in (corpus.train, corpus.held_out))


def _corpus_key(job: Job) -> str:
    """The settings that a corpus may depend on. A branch on the Hub is the same as its commit."""
    model = job.model.model_dump(exclude={"adapt", "kernels", "share_prefixes"})
    if job.model.pretrained is not None:
        with suppress(UserError):  # loading reports it
            model["revision"] = published.model_folder(job).name
    return repr(("corpus", job.folder, model, job.data.model_dump(), job.grpo, job.run.seed))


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
        kind = ""
        if not t.requires_grad:
            kind = "given" if is_base_weight(t) else "fixed"
        values = (checkpoint,) if placeholders.is_placeholder(t) else (sketch(t), digest_of([t]))
        return " ".join(filter(None, (str(tuple(t.shape)), str(t.dtype), kind, *values)))

    return [(name, one(t)) for name, t in (*model.named_parameters(), *model.named_buffers())]


def checkpoint_digest(job: Job) -> str:
    """A digest of the files that the placeholders of the job's `skeleton` read; empty if it has none.

    Raises:
        UserError: they are missing or damaged.
    """
    if not assembly.has_placeholders(job):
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
