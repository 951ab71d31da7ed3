"""What a newcomer is given of a run: its job, its plan, its texts and the trained weights that it began with, as
parcels, and the versions that they are for.

The job that travels names no file of the machine that it comes from. Texts travel as tokens, and lie in everybody's
token cache, where the same texts may have put them before. What has been learnt meanwhile is no parcel: those who
train hand it over.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import shutil
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

from pydantic import BaseModel, ConfigDict, ValidationError

import shoal
from shoal import ingredients
from shoal import job as jobs
from shoal.data import tokens
from shoal.data.text import TextCorpus
from shoal.errors import BadMessage, ShoalError, UserError
from shoal.files import Source, write_whole
from shoal.job import Job, published
from shoal.launch import consent, trained
from shoal.launch.prepare import Prepared
from shoal.peering.parcels import Parcel, Porter, Shelf
from shoal.plan import Plan
from shoal.worker.handshake import torch_release

MOST_BYTES = {"luggage": 64e6, "job": 1e6, "plan": 256e6, "tokenizer": 256e6}
"""What a newcomer takes of each; of tokens as much as there is room for on the disk."""
SPARE_BYTES = 1e9
"""Of the disk, which a download leaves free."""
T = TypeVar("T")
_LUGGAGE, _HELD = "luggage.json", "held.json"

Progress = Callable[[int, int, str], None]
"""``progress(bytes that are there, of so many, what)``."""


class Versions(BaseModel):
    """The part of `Luggage` that has the same form in every version, and is read first. `shoal` is for messages."""

    model_config = ConfigDict(strict=True, frozen=True)
    protocol: int = 1
    shoal: str
    torch: str


class Luggage(Versions):
    """The list of all parcels.

    Args:
        corpus: the digest of the data.
        rows: the digest of the tokens, and how many of them are trained on; empty where data are no text.
    """

    corpus: str
    rows: str = ""
    parcels: dict[str, Parcel]


def pack(prepared: Prepared, folder: Path) -> None:
    """Lay ready in `folder` what newcomers are given of a run."""
    job, corpus = prepared.job, ingredients.load_corpus(prepared.job)
    held, changes, rows = {"job": folder / "job.toml", "plan": folder / "plan.json"}, dict[str, Any](), ""
    if isinstance(corpus, TextCorpus):
        held["tokens"], rows = corpus.rows.path, _rows(corpus.rows)
        told_by_tokens = dict.fromkeys(("encoding", "fields", "template"))
        changes["data"] = job.data.model_copy(
            update={"source": "tokens", "files": ["texts.tokens"], "tokenizer": "bytes", **told_by_tokens}
        )
        if job.data.tokenizer != "bytes":
            named = job.base / published.tokenizer(job)
            held |= trained.tokenizer_of(named) if named.is_dir() else {"tokenizer": named}
            changes["data"] = changes["data"].model_copy(update={"tokenizer": "tokenizer.json"})
    held |= trained.weights_of(job, folder)
    begun = {"pretrained": trained.PRETRAINED, "weights": trained.WEIGHTS}
    named_here = {key: name for key, name in begun.items() if getattr(job.model, key) is not None}
    changes["model"] = job.model.model_copy(update=named_here)
    changes["run"] = job.run.model_copy(update={"threads": None})
    changes["plan"] = job.plan.model_copy(update={"profile": None})
    write_whole(held["job"], jobs.dump(job.model_copy(update={"folder": ".", "cluster": None, **changes})))
    write_whole(held["plan"], prepared.plan.to_json())
    found = Luggage(
        protocol=shoal.PROTOCOL,
        shoal=shoal.__version__,
        torch=torch_release(),
        corpus=corpus.digest(),
        rows=rows,
        parcels={label: Parcel.of(path) for label, path in held.items()},
    )
    keep(folder, found.model_dump_json().encode(), held)


def keep(folder: Path, luggage: bytes, held: Mapping[str, Path]) -> None:
    """Note in `folder` what there is to give, and where it lies."""
    write_whole(folder / _HELD, json.dumps({label: str(path) for label, path in held.items()}))
    write_whole(folder / _LUGGAGE, luggage)


def shelf(folder: Path) -> tuple[Shelf, Parcel]:
    """What `keep` has noted, for newcomers to take; and the parcel that lists all others."""
    found, content = Shelf(), (folder / _LUGGAGE).read_bytes()
    luggage = Luggage.model_validate_json(content)
    for label, path in json.loads((folder / _HELD).read_bytes()).items():
        found.put(Path(path), luggage.parcels[label])
    return found, found.put(content)


@dataclass(frozen=True, slots=True, kw_only=True)
class Taken:
    """What a newcomer has taken over: the job, for this machine, and the plan; and what it can give to others."""

    job: Job
    plan: Plan
    luggage: bytes
    held: Mapping[str, Path]


async def take(
    porter: Porter,
    catalogue: Parcel,
    host: str,
    *,
    allowed: Collection[str] = (),
    home: Path,
    progress: Progress = lambda done, of, what: None,
) -> Taken:
    """Take over all that there is, and check that it can be trained here.

    Args:
        host: who let me in, for errors.
        allowed: what the job may use beside Shoal; see `shoal.launch.consent`.
        home: where the person's own modules are.

    Raises:
        UserError: another version, something that is not here or not allowed, or no room.
        BadMessage: `host` has given what makes no sense.
        PeerLost: nobody is there any more.
    """
    content = await porter.fetch_bytes(catalogue, most=MOST_BYTES["luggage"])
    _check_versions(_sense(host, lambda: Versions.model_validate_json(content)))
    luggage = _sense(host, lambda: Luggage.model_validate_json(content))
    cache, held = tokens.cache_folder(), dict[str, Path]()
    cache.mkdir(parents=True, exist_ok=True)

    async def get(label: str, folder: Path | None = None) -> Path:
        parcel = _sense(host, lambda: luggage.parcels[label])
        _sense(host, lambda: parcel.hashes)
        known = _known(cache, luggage.rows) if label == "tokens" else None
        held[label] = known or (folder / trained.name_of(label) if folder else cache / f"{parcel.name}.{label}")
        if not held[label].exists():
            most = MOST_BYTES.get(label) or shutil.disk_usage(cache).free - SPARE_BYTES
            await porter.fetch(parcel, held[label], most=most, progress=lambda done, of: progress(done, of, label))
        return held[label]

    async def get_folder(place: str) -> Path:
        parts = {label: parcel for label, parcel in luggage.parcels.items() if label.startswith(f"{place}/")}
        named = _sense(host, lambda: sorted((trained.name_of(label), parcel.name) for label, parcel in parts.items()))
        folder = cache / f"{hashlib.sha256(repr(named).encode()).hexdigest()}.{place}"
        folder.mkdir(exist_ok=True)
        for label in parts:
            await get(label, folder)
        return folder

    text = (await get("job")).read_text(encoding="utf-8")
    job = _sense(host, lambda: Source.parse(text, file="the run's job").validate(Job))
    job = job.model_copy(update={"folder": str(home)})
    consent.check(job, allowed, home)
    written = (await get("plan")).read_text(encoding="utf-8")
    plan = _sense(host, lambda: Plan.from_json(written))
    consent.check_plan(plan, allowed, home)
    if job.data.source == "tokens":
        tokenizer, whole = job.data.tokenizer, "tokenizer" in luggage.parcels
        if tokenizer != "bytes":
            tokenizer = str(await (get("tokenizer") if whole else get_folder(trained.TOKENIZER)))
        files = [str(await get("tokens"))]
        job = job.model_copy(update={"data": job.data.model_copy(update={"files": files, "tokenizer": tokenizer})})
    if job.model.pretrained is not None:
        folder = str(await get_folder(trained.PRETRAINED))
        job = job.model_copy(update={"model": job.model.model_copy(update={"pretrained": folder})})
    if job.model.weights is not None:
        weights = str(await get(trained.WEIGHTS))
        job = job.model_copy(update={"model": job.model.model_copy(update={"weights": weights})})
    await asyncio.to_thread(_check, job, plan, luggage)
    return Taken(job=job, plan=plan, luggage=content, held=held)


def _check_versions(there: Versions) -> None:
    if there.protocol != shoal.PROTOCOL:
        problem = (
            f"this run is of shoal {there.shoal} (protocol {there.protocol}),"
            f" and here is {shoal.__version__} (protocol {shoal.PROTOCOL})"
        )
        mend = f"in the environment of shoal: pip install 'shoal=={there.shoal}'"
        if there.protocol < shoal.PROTOCOL:
            mend = f"ask the host to update Shoal and go on with --resume, or {mend}"
        raise UserError(problem, mend=mend)
    if there.torch != torch_release():
        mend = f"in the environment of shoal: pip install 'torch=={there.torch}.*'"
        raise UserError(f"this run is of torch {there.torch}, and here is {torch_release()}", mend=mend)


def _check(job: Job, plan: Plan, luggage: Luggage) -> None:
    """Are model and data those of the run, where they are made by the person's own code?"""
    if job.data.source != "tokens" and ingredients.load_corpus(job).digest() != luggage.corpus:
        mend = "ask for the same data, or its newest version"
        raise UserError("what it gives here is not what the run is trained on", key="data.source", mend=mend)
    if job.model.factory in consent.HARMLESS:
        return
    here = ingredients.look(job, lambda found: {name: tuple(p.shape) for name, p in found.model.named_parameters()})
    for piece in (piece for spec in plan.blocks for piece in spec.slices):
        if (shape := here.get(piece.name)) != piece.shape:
            is_ = "is not in it" if shape is None else f"has shape {shape} in it"
            problem = f"it makes another model here: {piece.name!r}, trained in shape {piece.shape}, {is_}"
            mend = "ask for the newest version of the module"
            raise UserError(problem, key="model.factory", value=job.model.factory, mend=mend)


def _known(cache: Path, rows: str) -> Path | None:
    """A token file that the same texts have left here."""
    for path in sorted(cache.glob("*.tokens")):
        found = tokens.read(path)
        if found is not None and _rows(found) == rows:
            return path
    return None


def _rows(found: tokens.Tokens) -> str:
    return f"{found.digest}:{len(found.train)}:{len(found.held_out)}"


def _sense(host: str, make: Callable[[], T]) -> T:
    """What `make` makes of what `host` has given."""
    try:
        return make()
    except (ValidationError, ShoalError, ValueError, TypeError, LookupError) as error:
        first = " ".join(str(error).split())[:200]
        raise BadMessage(host, 0, f"has given something that makes no sense: {first}") from None
