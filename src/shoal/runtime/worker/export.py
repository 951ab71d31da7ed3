"""Exports a trained model, with each parameter averaged over the workers that hold it.

Only a checkpoint is read, so export works after the run and for any plan: replicas are averaged and pipeline stages are
joined. As in evaluation, floating-point buffers are averaged and counters take their maximum.
One tensor is in memory at a time, and an adapter is written without reading the base model.
"""

from __future__ import annotations

import shutil
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from shoal.core import loading
from shoal.core.state import checkpoint, merge, snapshot
from shoal.core.state.checkpoint import Found
from shoal.core.world import Peer
from shoal.data.tokenizer import save_bytes
from shoal.errors import UserError
from shoal.job import Job, published
from shoal.mixing import traits_of
from shoal.models import local, partial, saving, weight_files
from shoal.runtime.worker.checkpointing import refuse_other_base
from shoal.utils import hub, placeholders

FILE = "model.safetensors"
ADAPTER = "adapter_model.safetensors"
COMPILED = "_orig_mod."
"""The prefix that ``torch.compile`` adds to parameter names, which other programs do not expect."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Exported:
    """The result of an export. `peers` are the workers whose state it contains."""

    path: Path
    step: int
    peers: tuple[Peer, ...]
    parameters: int


def newest(folder: Path, step: int | None) -> Found:
    """The checkpoint of `step`, or the newest complete one.

    Raises:
        UserError: there is none, or it is damaged.
    """
    if step is not None and step not in (there := checkpoint.committed(folder)):
        hint = f"write one of {', '.join(map(str, there))}" if there else "write run.checkpoint_every"
        raise UserError("there is no checkpoint of this step", file=str(folder), key="--step", value=step, hint=hint)
    found = checkpoint.find(folder, step) if step is not None else checkpoint.newest(folder)
    if found is None:
        raise UserError("no checkpoint was ever finished", file=str(folder), hint="write run.checkpoint_every")
    return found


def export(
    job: Job, found: Found, out: Path, *, peer: Peer | None = None, layout: str = "plain", merge_adapter: bool = False
) -> Exported:
    """Write the trained model atomically to the folder `out`.

    Args:
        peer: the worker whose parameters are exported; None: the mean over all.
        layout: ``"plain"``: a safetensors file with every name of ``model.state_dict()``, including tied ones.
            ``"huggingface"``: a folder for ``from_pretrained``; for an adapted model, the adapter in `peft` format.
        merge_adapter: merge the adapter into the base weights, and write the model without it.

    Raises:
        UserError: the workers do not hold one model, the checkpoint is damaged or of another model, or the model has
            no such layout.
    """
    if peer is not None and peer not in found.shards:
        hint = f"name one of {', '.join(sorted(found.shards))}"
        raise UserError("no worker of that name", key="--peer", value=peer, hint=hint)
    peers = tuple(sorted(found.shards)) if peer is None else (peer,)
    for part in job.by_mixing if len(peers) > 1 else ():
        name = part.mixing.name
        if not traits_of(name, part.options.get("mixing")).agrees:
            problem = f"with mixing {name!r} each worker trains a model of its own, so their mean is meaningless"
            raise UserError(problem, key="--peer", hint=f"name one of {', '.join(peers)}")
    adapted = job.model.adapt.name != "none"
    if merge_adapter and not adapted:
        raise UserError("the run trained no adapter", key="--merge", hint="leave it out")
    adapter_only = adapted and layout == "huggingface" and not merge_adapter
    embeddings = "vocab_size" in job.model.args and job.model.pretrained is not None
    embeddings |= any(name in saving.EMBEDDINGS for name in job.model.adapt.targets or ())
    job = published.pinned(job, weights=embeddings or not adapter_only)
    model = _trained(job, found, peers)
    base = published.origin(job)
    if job.model.pretrained is not None and (copy := partial.manifest_in(folder := published.model_folder(job))):
        base = copy.origin and (copy.origin.name, copy.origin.commit)
        read = [model] if not adapter_only else _embeddings(model) if embeddings else []
        partial.complete(folder, [e for p in nn.ModuleList(read).parameters() for e in weight_files.extents_of(p)])
    model = local.detach(saving.merged(model) if merge_adapter else model)
    out.mkdir(parents=True, exist_ok=True)
    about = {"step": str(found.step), "job": job.name, "peers": " ".join(peers)}
    if adapter_only:
        saving.save_adapter(model, out, embeddings=embeddings, base=base)
    path = out if adapter_only else _LAYOUTS[layout](model, out, about)
    if layout == "huggingface" and job.data.source in published.TEXT_SOURCES:
        _tokenizer(job, out)
    return Exported(path=path, step=found.step, peers=peers, parameters=sum(p.numel() for p in model.parameters()))


def _trained(job: Job, found: Found, peers: tuple[Peer, ...]) -> nn.Module:
    """The model with the checkpoint's values. Parameters are placeholders, except for those of an adapter."""
    adapt = job.model.adapt.model_copy(update={"frozen": "float32"})  # merge into the unquantised base weights
    kernels = "legacy" if job.model.kernels == "legacy" else "plain"  # under "legacy" an adapter has no fresh modules
    plain = job.model.model_copy(update={"adapt": adapt, "kernels": kernels})
    loaded = loading.unloaded(job.model_copy(update={"model": plain}), weights=False)
    refuse_other_base(found.meta, loaded.frozen, job)
    model, saved = loaded.model, merge.model_placeholders(found, peers)
    keys = {p: f"{snapshot.MODEL}/{name}" for name, p in model.named_parameters() if adapt.name == "none"}
    lazy = {p: saved[key] for p, key in keys.items() if key in saved and _alike(p, saved[key])}
    unread = {*lazy.values()}
    placeholders.replace(model, lambda p: lazy.get(p, p))
    if adapt.name != "none":  # the rows of added tokens
        placeholders.replace(model, lambda p: nn.Parameter(torch.zeros(p.shape)) if _is_unread(p) else p)
    tensors = {key: p if p in unread else placeholders.values(p) for key, p in saved.items()}
    unused = {} if job.plan.name == "data-parallel" else _buffers(model)  # no stage of an operator graph saves them
    snapshot.restore(model, (), unused | tensors, {})
    return model


def _is_unread(parameter: Tensor) -> bool:
    return parameter.requires_grad and placeholders.is_placeholder(parameter)


def _embeddings(model: Any) -> list[nn.Module]:
    found = [getattr(model, f"get_{end}_embeddings", lambda: None)() for end in ("input", "output")]
    return [module for module in found if module is not None]


def _buffers(model: nn.Module) -> dict[str, Tensor]:
    """The persistent buffers, by their checkpoint keys."""
    persistent = model.state_dict(keep_vars=True)
    return {f"{snapshot.MODEL}/{name}": buffer for name, buffer in model.named_buffers() if name in persistent}


def _alike(a: Tensor, b: Tensor) -> bool:
    return (a.shape, a.dtype) == (b.shape, b.dtype)


def _plain(model: nn.Module, out: Path, about: Mapping[str, str]) -> Path:
    tensors = {name.replace(COMPILED, ""): tensor for name, tensor in model.state_dict(keep_vars=True).items()}
    weight_files.write(out / FILE, tensors, placeholders.values, about)
    return out / FILE


def _hugging_face(model: nn.Module, out: Path, about: Mapping[str, str]) -> Path:
    """The folder that ``from_pretrained`` reads."""
    inner: Any = next((m for m in model.modules() if hasattr(m, "save_pretrained")), None)
    if inner is None:
        problem = f"{type(model).__name__} is not a Hugging Face model: it has no save_pretrained"
        raise UserError(problem, key="--layout", value="huggingface", hint="write --layout plain")
    if inner.save_pretrained.__module__ == "transformers.modeling_utils":
        saving.save_transformers(inner, out, about)
    else:
        placeholders.materialize(inner)
        inner.save_pretrained(out, safe_serialization=True)
    return out


def _tokenizer(job: Job, out: Path) -> None:
    """Write the tokenizer next to the model."""
    if job.data.tokenizer == "bytes":
        save_bytes(out)
        return
    named = job.base / published.tokenizer(job)
    files = [named / name for name in hub.TOKENIZER_FILES] if named.is_dir() else [named]
    for file in files:
        if file.is_file() and file.parent.resolve() != out.resolve():
            shutil.copyfile(file, out / (file.name if named.is_dir() else hub.TOKENIZER_FILES[0]))


_LAYOUTS = {"plain": _plain, "huggingface": _hugging_face}
LAYOUTS = tuple(_LAYOUTS)
