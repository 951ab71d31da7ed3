"""Exports a run: chooses the checkpoint and the kind of export, writes it, and pushes it to the Hub."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import torch

from shoal.core import inputs
from shoal.core.tasks import load_task
from shoal.data.hub_datasets.names import origins_of
from shoal.data.shards import Mixture, read_index
from shoal.data.shards.corpus import KEPT_INDEX
from shoal.data.shards.sources import name_of
from shoal.elastic.layout import is_pooled
from shoal.errors import UserError
from shoal.export import export, export_files, licences, publishing, task_scores
from shoal.export.comparison import Check
from shoal.inference.export_check import Checker
from shoal.job import Job
from shoal.job.phases import Phase, is_phase, of_model
from shoal.preparation.prepare import read
from shoal.preparation.relocation import check_base_model
from shoal.processes.logs import objects
from shoal.roster.club import EXPELLED, club_members
from shoal.roster.credentials import NetworkFolder
from shoal.runtime.worker import RunFolder

DTYPES = {"float32": torch.float32, "bfloat16": torch.bfloat16, "float16": torch.float16}


@dataclass(frozen=True, slots=True, kw_only=True)
class ExportResult:
    """What `export_run` has written.

    Args:
        folder: holds all files of the export.
        path: what a program loads: the safetensors file of the plain layout, and otherwise `folder`.
        peers: the workers whose state it contains.
        parameters: of the whole model, also if only its adapter was written.
        is_adapter: it holds only the adapter.
        is_assembled: the workers held pipeline stages. Otherwise the model is their mean.
        gguf, modelfile: the files for llama.cpp and Ollama, if they were asked for.
        url: of the repository on the Hub, if it was pushed.
        is_private: whether that repository is private; None without one.
        check: what the check has found; None without one.
    """

    folder: Path
    path: Path
    step: int
    peers: tuple[str, ...]
    parameters: int
    is_adapter: bool
    is_assembled: bool
    gguf: Path | None
    modelfile: Path | None
    url: str | None
    is_private: bool | None
    check: Check | None


def export_run(
    run: str | os.PathLike[str],
    *,
    out: str | os.PathLike[str] | None = None,
    step: int | None = None,
    peer: str | None = None,
    layout: str | None = None,
    merge: bool | None = None,
    gguf: bool = False,
    dtype: str | None = None,
    force: bool = False,
    push: str | None = None,
    public: bool = False,
    licence: str | None = None,
    check: bool = True,
) -> ExportResult:
    """Write the trained model of `run`, which is a run's folder or that of its job.

    Args:
        out: the folder to write (default: ``export`` or ``gguf`` in the run's folder).
        step: of the checkpoint (default: the best one; the newest if the run kept no best one).
        peer: the worker whose copy is exported (default: the mean).
        layout: ``"plain"`` or ``"huggingface"`` (default: the latter for pretrained or adapted models, and after
            ``shoal pretrain``).
        merge: merge the adapter into the base model (default: only a classifier's).
        gguf: write the whole model, with a GGUF file and an Ollama Modelfile.
        dtype: a name in `DTYPES`, for a whole Hugging Face model (default: as the pretrained one, or float32 if
            rounding would undo much of the training).
        force: overwrite existing files, also a model in the repository.
        push: ``USER/NAME`` of a repository on the Hub, which gets the export too. A new one is private.
        public: create a public repository, or accept that it is public.
        licence: for the model card, such as ``"apache-2.0"`` (default: that of the pretrained model, if any).
        check: load the export, and compare it with the trained model.

    Raises:
        UserError: there is no such run or checkpoint, the options contradict each other, `out` is taken, the
            check fails, or the push is refused. If only the upload fails, the export stays in `out`.
    """
    if public and push is None:
        raise UserError("only used for a repository on the Hub", key="--public", hint="add --push USER/NAME")
    _check_options(layout=layout, merge=merge, gguf=gguf, dtype=dtype)
    if licence is not None and not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9.+_-]{0,63}", licence):
        hint = "write the Hub's name for it, such as apache-2.0, mit or cc-by-4.0"
        raise UserError("not the name of a licence", key="--licence", value=licence, hint=hint)
    folder = RunFolder.at(Path(run))
    prepared = read(folder)
    job = prepared.job
    check_base_model(job, folder)
    if gguf:
        export_files.check_gguf()
        layout = "huggingface"
    layout = layout or _default_layout(job)
    is_adapted = job.model.adapt.name != "none"
    if merge is None:  # transformers cannot load a classifier's adapter, whose base model has another head
        merge = is_adapted and layout != "plain" and (gguf or load_task(job).classifies)
    target = folder.root / ("gguf" if gguf else "export") if out is None else Path(out)
    _check_target(job, target, layout=layout, gguf=gguf, force=force)
    checkpoint = export.chosen(folder.checkpoints, step)
    repository = None if push is None else publishing.open_repository(push, public=public, force=force)
    held_out_losses = _held_out(folder, "loss")
    contributors = [] if job.data.private else _contributors(folder)
    exported = export.export(
        job,
        checkpoint,
        target,
        peer=peer,
        layout=layout,
        merge_adapter=merge,
        dtype=None if dtype is None else DTYPES[dtype],
        gguf=gguf,
        held_out_losses=held_out_losses,
        contributors=contributors,
        phases=_phases(job, folder, checkpoint.step, [name for name, _ in contributors]),
        scores=next((each for each in task_scores.stored(folder) if each.digest == checkpoint.digest), None),
        licence=licence and licence.lower(),
        check=Checker(job, checkpoint, peer, held_out_losses) if check else None,
    )
    if repository is not None:
        message = f"Upload step {exported.step} of {job.name}"
        publishing.push(repository, target, exported.files, card=exported.card.text(push), message=message)
    return ExportResult(
        folder=target,
        path=exported.path,
        step=exported.step,
        peers=exported.peers,
        parameters=exported.parameters,
        is_adapter=is_adapted and layout == "huggingface" and not merge,
        is_assembled=prepared.plan.pipelined or is_pooled(job),
        gguf=target / export_files.GGUF if gguf else None,
        modelfile=target / export_files.MODELFILE if gguf else None,
        url=None if repository is None else repository.url,
        is_private=None if repository is None else repository.is_private,
        check=exported.check,
    )


def _check_options(*, layout: str | None, merge: bool | None, gguf: bool, dtype: str | None) -> None:
    if dtype is not None and dtype not in DTYPES:
        raise UserError("no such dtype", key="--dtype", value=dtype, hint=f"write {' or '.join(DTYPES)}")
    if gguf and (layout == "plain" or merge is False):
        hint = "leave out --layout and --no-merge"
        raise UserError("it is converted from a whole Hugging Face model", key="--gguf", hint=hint)
    if layout is not None and layout not in export.LAYOUTS:
        raise UserError("no such layout", key="--layout", value=layout, hint=f"write {' or '.join(export.LAYOUTS)}")


def _default_layout(job: Job) -> str:
    model = job.model
    return (
        "huggingface" if model.pretrained is not None or model.is_pretraining or model.adapt.name != "none" else "plain"
    )


def _check_target(job: Job, target: Path, *, layout: str, gguf: bool, force: bool) -> None:
    if target.exists() and not target.is_dir():
        raise UserError("is a file", key="--out", value=str(target), hint="name a folder")
    copied = [] if layout == "plain" else [file.name for file in licences.licence_files(job)]
    existing = export_files.first_in_the_way(target, layout=layout, gguf=gguf, others=copied)
    if not force and existing is not None:
        problem = "a model exists already" if existing.name in (export.FILE, export.ADAPTER) else "it exists already"
        raise UserError(problem, file=str(existing), hint="write --force, or another --out")


def _contributors(folder: RunFolder) -> list[tuple[str, float | None]]:
    """Of a hosted run. A host name that nobody has chosen to give is not published."""
    members = club_members(NetworkFolder(folder.root))
    return [(member.name, member.share) for member in members if member.name and member.state != EXPELLED]


def _phases(job: Job, folder: RunFolder, step: int, members: list[str]) -> list[Phase]:
    """Those of the model's pretraining, up to this `step` of its run."""
    if not is_phase(job) or job.data.private:
        return of_model(job)
    datasets = {name_of(str(dataset), "data"): dataset.repository for dataset in origins_of(job.data.files)}
    shares = {re.sub(r"-phase-\d+$", "", job.name): 1.0}  # members know no other name of the data
    if inputs.has_index(job) and isinstance(index := read_index(folder.inputs / KEPT_INDEX), Mixture):
        shares = dict(zip(index.names, index.shares, strict=True))
    own = Phase(
        tokens=step * job.batch.size * job.data.sequence,
        sequence=job.data.sequence,
        sources={datasets.get(name, name): round(share, 6) for name, share in shares.items()},
        bits_per_byte=_held_out(folder, "bits_per_byte").get(step),
        members=members,
    )
    return [*of_model(job), own]


def _held_out(folder: RunFolder, key: str) -> dict[int, float]:
    """A figure of the run's evaluations, by step. Malformed lines are skipped."""
    losses = {}
    with suppress(OSError):
        for line in objects(folder.metrics.read_bytes()):
            with suppress(ValueError, TypeError, KeyError):
                if line["kind"] == "eval":
                    losses[int(line["step"])] = float(line[key])
    return losses
