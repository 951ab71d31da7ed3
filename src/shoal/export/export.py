"""Exports a trained model, with each parameter averaged over the workers that hold it.

Only a checkpoint is read, so export works after the run and for any plan: replicas are averaged and pipeline stages are
joined. As in evaluation, floating-point buffers are averaged and counters take their maximum. A federated
run exports its global model.
One tensor is in memory at a time, and an adapter is written without reading the base model.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import MappingProxyType
from typing import Any

import torch
from torch import Tensor, nn

from shoal.core import loading
from shoal.core.inputs import OutlinedCorpus
from shoal.core.loading import LoadedJob
from shoal.core.state import best, checkpoint, merge, snapshot
from shoal.core.state.checkpoint import Found
from shoal.core.world import Peer
from shoal.data import Corpus
from shoal.data.hub_datasets.names import origins_of
from shoal.data.records.system_prompts import system_prompt_of
from shoal.errors import Notice, UserError
from shoal.export import export_files, writing
from shoal.export.comparison import Check
from shoal.export.licences import licence_fields
from shoal.export.model_card import ModelCard
from shoal.export.staging import Stage, staging
from shoal.export.task_scores import TaskScores
from shoal.export.writing import Draft
from shoal.job import Job, published
from shoal.job.migrations import UNROUNDED_EXPORT
from shoal.job.phases import Phase
from shoal.mixing import traits_of
from shoal.mixing._shared import is_personal
from shoal.mixing.federated import GLOBAL, Options
from shoal.models import local, partial, saving, weight_files
from shoal.runtime.loop.resume_checks import refuse_other_base
from shoal.tensors import placeholders

FILE = export_files.FILE
ADAPTER = "adapter_model.safetensors"
LAYOUTS = ("plain", "huggingface")

Checking = Callable[[Draft], Check | None]


@dataclass(frozen=True, slots=True, kw_only=True)
class Exported:
    """The result of an export.

    Args:
        peers: the workers whose state it contains.
        files: the names of its files, without that of the `card`, which the plain layout does not write.
        check: None if it was not checked.
    """

    path: Path
    step: int
    peers: tuple[Peer, ...]
    parameters: int
    files: Sequence[str]
    card: ModelCard
    check: Check | None


def newest(folder: Path, step: int | None) -> Found:
    """The checkpoint of `step`, or the newest complete one.

    Raises:
        UserError: there is none, or it is damaged.
    """
    if step is not None and step not in (steps := checkpoint.committed(folder)):
        hint = f"write one of {', '.join(map(str, steps))}" if steps else "write run.checkpoint_every"
        raise UserError("there is no checkpoint of this step", file=str(folder), key="--step", value=step, hint=hint)
    saved = checkpoint.find(folder, step) if step is not None else checkpoint.newest(folder)
    if saved is None:
        raise UserError("no checkpoint was ever finished", file=str(folder), hint="write run.checkpoint_every")
    return saved


def chosen(folder: Path, step: int | None) -> Found:
    """The checkpoint of `step`. By default that is the newest, unless an earlier one was kept as the best.

    Raises:
        UserError: as `newest`.
    """
    saved = newest(folder, step)
    if step is not None or (preferred := best.preferred_step(best.in_meta(saved.meta), saved.step)) == saved.step:
        return saved
    if preferred not in checkpoint.committed(folder):
        text = f"step {preferred:,} did best on held-out data, but this machine has no checkpoint of it"
        hint = "members of an elastic run get it at the end, or by joining one that runs `shoal join RUN --serve`"
        warnings.warn(f"{text}; using step {saved.step:,}; {hint}", Notice, stacklevel=2)
        return saved
    text = f"using step {preferred:,}, which did best on held-out data"
    warnings.warn(f"{text}; --step {saved.step} takes the newest", Notice, stacklevel=2)
    return checkpoint.find(folder, preferred)


def peers_of(job: Job, saved: Found, peer: Peer | None) -> tuple[Peer, ...]:
    """The workers whose mean is the model: `peer`, or all; of whole-model replicas, all on this disk.

    Raises:
        UserError: there is no such worker, or the workers do not hold one model.
    """
    if peer is not None and peer not in saved.shards:
        hint = f"name one of {', '.join(sorted(saved.shards))}"
        raise UserError("no worker of that name", key="--peer", value=peer, hint=hint)
    peers = tuple(sorted(saved.shards)) if peer is None else (peer,)
    if job.plan.name == "data-parallel":
        peers = _on_this_disk(job, saved, peers)
    if len(peers) <= 1:
        return peers
    for part in job.by_mixing:
        name = part.mixing.name
        if not traits_of(name, part.options.get("mixing")).agrees:
            problem = f"with mixing {name!r} each worker trains a model of its own, so their mean is meaningless"
            raise UserError(problem, key="--peer", hint=f"name one of {', '.join(peers)}")
        if isinstance(options := part.options.get("mixing"), Options) and options.personal:
            problem = "each member has personal parameters, so their mean is meaningless"
            raise UserError(problem, key="--peer", hint=f"name one of {', '.join(peers)}")
    return peers


def _on_this_disk(job: Job, saved: Found, peers: tuple[Peer, ...]) -> tuple[Peer, ...]:
    """Those of the whole-model replicas `peers` whose shards are here; others stay on their own machines."""
    here = tuple(peer for peer in peers if (saved.path / saved.shards[peer].file).exists()) or peers
    traits = [traits_of(part.mixing.name, part.options.get("mixing")) for part in job.by_mixing]
    if here != peers and not all(each.replicas_equal or each.federated for each in traits):
        absent = ", ".join(peer for peer in peers if peer not in here)
        warnings.warn(f"the shards of {absent} are not on this disk, so the mean leaves them out", Notice, stacklevel=2)
    return here


def export(
    job: Job,
    saved: Found,
    out: Path,
    *,
    peer: Peer | None = None,
    layout: str = "plain",
    merge_adapter: bool = False,
    dtype: torch.dtype | None = None,
    gguf: bool = False,
    held_out_losses: Mapping[int, float] = MappingProxyType({}),
    contributors: Sequence[tuple[str, float | None]] = (),
    phases: Sequence[Phase] = (),
    scores: TaskScores | None = None,
    licence: str | None = None,
    check: Checking | None = None,
) -> Exported:
    """Write the trained model to the folder `out`, which a failure leaves as it was.

    Args:
        peer: the worker whose parameters are exported; None: the mean over all.
        layout: ``"plain"``: a safetensors file with every name of ``model.state_dict()``, including tied ones.
            ``"huggingface"``: a folder for ``from_pretrained``; for an adapted model, the adapter in `peft` format.
        merge_adapter: merge the adapter into the base weights, and write the model without it.
        dtype: of a whole model in the huggingface layout; None: that of the pretrained model's files, or float32 if
            `check` finds that necessary.
        gguf: add a GGUF file and an Ollama Modelfile to such a model.
        held_out_losses, contributors, phases, scores: as in `ModelCard`.
        licence: its name on the Hub, instead of that of the pretrained model.
        check: examines the export before it replaces anything.

    Raises:
        UserError: the workers do not hold one model, the checkpoint is damaged or of another model, the model has no
            such layout, or the export fails its check.
    """
    peers = peers_of(job, saved, peer)
    adapted = job.model.adapt.name != "none"
    if merge_adapter and not adapted:
        raise UserError("the run trained no adapter", key="--merge", hint="leave it out")
    adapter_only = adapted and layout == "huggingface" and not merge_adapter
    if dtype is not None and (adapter_only or layout != "huggingface"):
        hint = "add --merge" if adapter_only else "add --layout huggingface"
        raise UserError("it applies only to a whole Hugging Face model", key="--dtype", hint=hint)
    if dtype is None and saved.meta.get(UNROUNDED_EXPORT) and job.run.precision != "float64":
        dtype = torch.float32
    embeddings = "vocab_size" in job.model.args and job.model.pretrained is not None
    embeddings |= any(name in saving.EMBEDDINGS for name in job.model.adapt.targets or ())
    job = published.pinned(job, weights=embeddings or not adapter_only)
    loaded = trained(_unquantised(job), saved, peers)
    model = loaded.model
    if not adapter_only:
        download(job, model)
    elif embeddings:
        download(job, nn.ModuleList(_embeddings(model)))
    model = local.detach(saving.merged(model) if merge_adapter else model)
    export_files.restore_settings(job, model)
    metadata = {"step": str(saved.step), "job": job.name, "peers": str(len(peers))}  # names would have host names
    card = ModelCard(
        task=loaded.task,
        step=saved.step,
        base=_origin(job),
        licence=licence_fields(job) if licence is None else {"license": licence},
        is_adapter=adapter_only,
        is_plain=layout == "plain",
        datasets=() if job.data.private else origins_of(job.data.files),
        validation=() if job.data.private else origins_of(job.data.validation or ()),
        labels=getattr(loaded.corpus, "labels", None) or (),
        system=system_prompt_of(loaded.corpus) or job.data.system,
        held_out_losses=held_out_losses,
        contributors=contributors,
        parameters=sum(parameter.numel() for parameter in model.parameters()),
        phases=phases,
        scores=scores,
    )
    with staging(out) as stage:

        def write(dtype: torch.dtype | None) -> Draft:
            stage.clear()
            empty = Draft(job=job, model=model, folder=stage.folder, card=card)
            if layout == "plain":
                return writing.write_plain(empty, metadata)
            if adapter_only:
                return writing.write_adapter(empty, loaded.corpus, embeddings=embeddings, destination=out)
            return writing.write_whole_model(empty, loaded.corpus, metadata, dtype)

        draft, found = _checked(write, dtype, check)
        files = _commit(stage, draft, gguf=gguf)
    return Exported(
        path=out / FILE if layout == "plain" else out,
        step=saved.step,
        peers=peers,
        parameters=card.parameters,
        files=[name for name in files if name != export_files.CARD],
        card=draft.card,
        check=found,
    )


def _checked(
    write: Callable[[torch.dtype | None], Draft], dtype: torch.dtype | None, check: Checking | None
) -> tuple[Draft, Check | None]:
    """Write and check an export. If rounding undoes the training and no `dtype` was asked for, write it in float32.

    Raises:
        UserError: it overflows in `dtype`, or differs from the trained model in another way.
    """
    draft = write(dtype)
    if check is None or (found := check(draft)) is None:
        return draft, None
    if found.rounding:
        name = str(draft.dtype).removeprefix("torch.")
        problem = f"rounding to {name} undoes much of the training: {found.rounding}"
        if dtype is None:
            with warnings.catch_warnings(action="ignore", category=Notice):  # they have been shown
                draft = write(torch.float32)
            found = check(draft)
            remedy = f"the export is therefore in float32, and twice as large; --dtype {name} rounds it anyway"
        elif math.isfinite(found.exported_loss or 0.0):
            remedy = "--dtype float32 keeps it"
        else:
            hint = "nothing was written; leave it out, or write float32"
            raise UserError(f"the model overflows in it: {found.rounding}", key="--dtype", value=name, hint=hint)
        if found is None or not found.fault:
            warnings.warn(f"{problem}; {remedy}", Notice, stacklevel=2)
    if found is not None and found.fault:
        hint = f"nothing was written, and the checkpoint is unchanged; {_other_way(draft)}, or --no-check"
        raise UserError(f"the export is not the trained model: {found.fault}", hint=hint)
    return draft, found


def _other_way(draft: Draft) -> str:
    if draft.card.is_adapter:
        return "try --merge"
    return "try the adapter, with --no-merge" if draft.job.model.adapt.name != "none" else "try --layout plain"


def _commit(stage: Stage, draft: Draft, *, gguf: bool) -> list[str]:
    """Put the export in its place, and return its files.

    Raises:
        UserError: it cannot be converted to GGUF. It is then written without, for llama.cpp's own converter.
    """
    refusal = None
    if gguf:
        try:
            export_files.write_gguf(draft.job, stage.folder, draft.card.system, destination=stage.out)
        except UserError as error:
            refusal = error
    files = stage.files()
    obsolete = [] if draft.card.is_plain else export_files.obsolete_in(stage.out, draft.job, files)
    stage.commit([*obsolete, export_files.GGUF, export_files.MODELFILE] if gguf else obsolete)
    if refusal is not None:
        raise refusal
    return files


def download(job: Job, model: nn.Module) -> None:
    """Fetch the weights of `model` that a member of a pooled run has never needed."""
    if job.model.pretrained is not None and partial.manifest_in(folder := published.model_folder(job)):
        partial.complete(folder, [extent for p in model.parameters() for extent in weight_files.extents_of(p)])


def _origin(job: Job) -> tuple[str, str | None] | None:
    """The name and commit of the base model on the Hub, also where a member has a copy of it."""
    if job.model.pretrained is not None and (copy := partial.manifest_in(published.model_folder(job))):
        return copy.origin and (copy.origin.name, copy.origin.commit)
    return published.origin(job)


def _unquantised(job: Job) -> Job:
    """An adapter is merged into the base weights as they were published."""
    return job.with_values({"model.adapt.frozen": "float32", "model.kernels": "plain"})


def trained(job: Job, saved: Found, peers: tuple[Peer, ...]) -> LoadedJob:
    """The job with the checkpoint's values. Parameters are placeholders, except for those of an adapter."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", Notice)  # the run has shown them
        loaded = loading.unloaded(job, weights=False, corpus=loading.outline(job))
    adapt = job.model.adapt
    refuse_other_base(saved.meta, loaded.frozen, job)
    _warn_of_changed_classes(job, loaded.corpus, saved)
    model = loaded.model
    stored = merge.model_placeholders(saved, peers)
    if isinstance(options := job.options.get("mixing"), Options):
        stored |= _global_model(checkpoint.shard_file(saved, peers[0]), stored, options.personal)
    keys = {p: f"{snapshot.MODEL}/{name}" for name, p in model.named_parameters() if adapt.name == "none"}
    lazy = {p: stored[key] for p, key in keys.items() if key in stored and _alike(p, stored[key])}
    unread = {*lazy.values()}
    placeholders.replace(model, lambda p: lazy.get(p, p))
    if adapt.name != "none":  # the rows of added tokens
        placeholders.replace(model, lambda p: nn.Parameter(torch.zeros(p.shape)) if _is_unread(p) else p)
    tensors = {key: p if p in unread else placeholders.values(p) for key, p in stored.items()}
    unused = {} if job.plan.name == "data-parallel" else _buffers(model)  # no stage of an operator graph saves them
    snapshot.restore(model, (), unused | tensors, {})
    return loaded


def _warn_of_changed_classes(job: Job, corpus: Corpus, saved: Found) -> None:
    """Only for a run that has not stored its classes."""
    if job.data.labels or not getattr(corpus, "labels", None) or isinstance(corpus, OutlinedCorpus):
        return
    if not job.data.private and saved.meta.get("corpus", corpus.digest()) != corpus.digest():
        problem = "the data has changed since training, and the names of the classes come from it"
        warnings.warn(f"{problem}; restore it if a class was renamed", Notice, stacklevel=2)


def _global_model(shard: Path, local: Mapping[str, Tensor], personal: Sequence[str]) -> dict[str, nn.Parameter]:
    """Placeholders for the shared parameters of a federated run, in place of the `local` ones."""
    stored = weight_files.index(shard)
    shared = {}
    for key, like in local.items():
        name = key.partition("/")[2]
        if (tensor := stored.get(f"mixing.{GLOBAL}/{name}")) is not None and not is_personal(name, personal):
            shared[key] = placeholders.placeholder(
                like.shape, like.dtype, lambda t=tensor, to=like.dtype: t.read().to(to)
            )
    return shared


def _is_unread(parameter: Tensor) -> bool:
    return parameter.requires_grad and placeholders.is_placeholder(parameter)


def _embeddings(model: Any) -> list[nn.Module]:
    modules = [getattr(model, f"get_{end}_embeddings", lambda: None)() for end in ("input", "output")]
    return [module for module in modules if module is not None]


def _buffers(model: nn.Module) -> dict[str, Tensor]:
    """The persistent buffers, by their checkpoint keys."""
    persistent = model.state_dict(keep_vars=True)
    return {f"{snapshot.MODEL}/{name}": buffer for name, buffer in model.named_buffers() if name in persistent}


def _alike(a: Tensor, b: Tensor) -> bool:
    return (a.shape, a.dtype) == (b.shape, b.dtype)
