"""Atomic checkpoints on disk: each is complete or absent, even after a power loss.

    checkpoints/step-00000100/
      PEER.safetensors      one shard per peer: tensors, and scalars in the file's metadata
      manifest.json         written last: what the checkpoint consists of, with sizes and digests

Every peer writes its shard to a temporary file, syncs it and renames it (`write_shard`). When all have confirmed, the
leader writes the manifest in the same way (`commit`). A folder without a manifest is not a checkpoint. One whose files
differ from its manifest is damaged, and `latest` falls back to the previous one. Nothing is ever unpickled.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any
from urllib.parse import quote

import safetensors
import safetensors.torch
from torch import Tensor

from shoal.core.state import best
from shoal.core.world import Peer
from shoal.errors import UserError
from shoal.job import migrations
from shoal.models import weight_files
from shoal.tensors.storage import plain
from shoal.utils.files import write_whole, writing
from shoal.utils.system import rename, sync

FORMAT = 1
MANIFEST = "manifest.json"
WEIGHTS_ONLY = "weights_only"
"""In the metadata of a checkpoint that `write_weights` has written."""
_OS_ERROR = re.compile(r"\(os error (\d+)\)")
_STEP = re.compile(r"step-(\d{8,})")

Scalar = int | float


@dataclass(frozen=True, slots=True, kw_only=True)
class ShardInfo:
    """One peer's file, as the peer found it on disk. The peer sends this to the leader as its confirmation."""

    peer: Peer
    file: str
    nbytes: int
    sha256: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Found:
    """A committed checkpoint. `meta` is what `commit` was given."""

    path: Path
    step: int
    shards: Mapping[Peer, ShardInfo]
    meta: Mapping[str, Any]

    @property
    def is_resumable(self) -> bool:
        return not self.meta.get(WEIGHTS_ONLY)

    @property
    def digest(self) -> str:
        """A short hash of all its shards."""
        return hashlib.sha256(repr(sorted(info.sha256 for info in self.shards.values())).encode()).hexdigest()[:16]


@dataclass(frozen=True, slots=True, kw_only=True)
class Shard:
    """The content of one peer's shard."""

    tensors: dict[str, Tensor]
    scalars: dict[str, Scalar]
    meta: Mapping[str, Any]


class DamagedError(UserError):
    """A committed checkpoint whose files are not what its manifest says."""


def step_folder(folder: Path, step: int) -> Path:
    """Where the checkpoint of `step` lives under `folder`."""
    return folder / f"step-{step:08d}"


def shard_name(peer: Peer) -> str:
    return f"{quote(peer, safe='')}.safetensors"


class Copy:
    """Another peer's shard, written piece by piece into `folder`. It gets its name when it is complete and verified."""

    def __init__(self, folder: Path, info: ShardInfo) -> None:
        self._file, self._info, self._digest, self._nbytes = folder / info.file, info, hashlib.sha256(), 0

    def append(self, piece: Tensor) -> None:
        """Append the next bytes. After an `OSError` it may be called again with the same ones.

        Raises:
            OSError: the file cannot be written.
            DamagedError: the complete shard has another digest.
        """
        aside, raw = self._file.with_name(f".{self._file.name}.part"), piece.cpu().numpy().data
        aside.parent.mkdir(parents=True, exist_ok=True)
        last = self._nbytes + raw.nbytes >= self._info.nbytes
        with aside.open("r+b" if self._nbytes else "wb") as content:
            content.seek(self._nbytes)
            content.write(raw)
        if last:
            sync(aside)
        self._nbytes += raw.nbytes
        self._digest.update(raw)
        if last:
            if self._digest.hexdigest() != self._info.sha256:
                raise DamagedError(f"shard {self._info.file} has another digest")
            rename(aside, self._file)


def scalars_in(file: Path) -> dict[str, Scalar]:
    """The scalars of a verified shard, without mapping its tensors."""
    with file.open("rb") as content:
        header = content.read(int.from_bytes(content.read(8), "little"))
    return json.loads(json.loads(header)["__metadata__"]["scalars"])


def write_shard(
    folder: Path,
    step: int,
    peer: Peer,
    tensors: Mapping[str, Tensor],
    scalars: Mapping[str, Scalar],
    meta: Mapping[str, Any],
) -> ShardInfo:
    """Write one peer's shard; return when it is on the disk. It replaces an older checkpoint of the same step.

    Args:
        folder: the run's checkpoint folder.
        meta: anything JSON can hold; read back by `read_shard`.

    Raises:
        OSError: the disk is full or the folder cannot be written.
    """
    path = step_folder(folder, step)
    path.mkdir(parents=True, exist_ok=True)
    sync(folder)
    name = shard_name(peer)
    texts = _texts(step, peer, scalars, meta)
    with writing(path / name, durable=True) as aside:
        _save(aside, tensors, texts)
        info = ShardInfo(peer=peer, file=name, nbytes=aside.stat().st_size, sha256=_digest(aside))
        sync(aside)  # some file systems report a full disk only now
        (path / MANIFEST).unlink(missing_ok=True)
        return info


def _save(file: Path, tensors: Mapping[str, Tensor], texts: dict[str, str]) -> None:
    """The library would copy all of a GPU's tensors to main memory before it writes one."""
    has_known_dtypes = {t.dtype for t in tensors.values()} <= {*weight_files.DTYPES.values()}
    if has_known_dtypes and (_have_aliases(tensors) or not all(t.is_cpu for t in tensors.values())):
        weight_files.write(file, tensors, lambda tensor: tensor, texts)
        return
    try:
        safetensors.torch.save_file({key: _own(t) for key, t in tensors.items()}, file, metadata=texts)
    except safetensors.SafetensorError as error:
        number = _OS_ERROR.search(str(error))
        raise (OSError(int(number[1]), os.strerror(int(number[1]))) if number else OSError(str(error))) from error


def write_weights(
    folder: Path, step: int, peer: Peer, tensors: Mapping[str, weight_files.Source], meta: Mapping[str, Any]
) -> None:
    """Replace the checkpoint of `step` by one that can be exported, but not resumed. Raises as `write_shard`."""
    withdraw(folder, step)
    file = step_folder(folder, step) / shard_name(peer)
    file.parent.mkdir(exist_ok=True)
    weight_files.write(file, tensors, weight_files.read, _texts(step, peer, {}, {}))
    info = ShardInfo(peer=peer, file=file.name, nbytes=file.stat().st_size, sha256=_digest(file))
    commit(folder, step, [info], {**meta, WEIGHTS_ONLY: True})


def shard_in_memory(
    step: int, peer: Peer, tensors: Mapping[str, Tensor], scalars: Mapping[str, Scalar], meta: Mapping[str, Any]
) -> tuple[ShardInfo, bytes]:
    """The description and the content of the file that `write_shard` would write."""
    has_aliases = _have_aliases(tensors)
    own = {key: _own(t.clone() if has_aliases else t) for key, t in tensors.items()}
    content = safetensors.torch.save(own, metadata=_texts(step, peer, scalars, meta))
    sha256 = hashlib.sha256(content).hexdigest()
    return ShardInfo(peer=peer, file=shard_name(peer), nbytes=len(content), sha256=sha256), content


def _texts(step: int, peer: Peer, scalars: Mapping[str, Scalar], meta: Mapping[str, Any]) -> dict[str, str]:
    return {"scalars": json.dumps(dict(scalars)), "meta": json.dumps(dict(meta)), "step": str(step), "peer": peer}


def commit(folder: Path, step: int, infos: Sequence[ShardInfo], meta: Mapping[str, Any]) -> Path:
    """Write the manifest of `step`, which commits the checkpoint. The leader calls this when all peers have confirmed.

    Returns:
        The checkpoint's own folder.
    """
    path = step_folder(folder, step)
    shards = {info.peer: asdict(info) for info in sorted(infos, key=lambda info: info.peer)}
    body = json.loads(json.dumps({"format": FORMAT, "step": step, "shards": shards, "meta": dict(meta)}))
    write_whole(path / MANIFEST, json.dumps({"sha256": _body_digest(body), **body}, indent=1), durable=True)
    return path


def latest(folder: Path, *, peers: Sequence[Peer]) -> Found | None:
    """The newest intact checkpoint in `folder`: every shard has the size and digest that the manifest lists.

    Unfinished and damaged checkpoints are passed over; `damages` says what is wrong with the latter.

    Returns:
        None if there is none, or if others than `peers` wrote it.
    """
    for step in reversed(committed(folder)):
        with suppress(DamagedError):
            found = find(folder, step)
            _verify_shards(found)
            return found if sorted(found.shards) == sorted(peers) else None
    return None


def newest(folder: Path) -> Found | None:
    """The newest committed checkpoint, from any peers; its shards are verified when they are read.

    Raises:
        UserError: its manifest is damaged.
    """
    steps = committed(folder)
    return find(folder, steps[-1]) if steps else None


def committed(folder: Path) -> list[int]:
    """Steps of all committed checkpoints, the newest last."""
    return [step for step in begun(folder) if (step_folder(folder, step) / MANIFEST).is_file()]


def best_so_far(folder: Path) -> best.Best | None:
    """What the newest checkpoint with a readable manifest records."""
    for step in reversed(committed(folder)):
        with suppress(UserError):
            return best.in_meta(find(folder, step).meta)
    return None


def best_step(folder: Path) -> int | None:
    """The step of `best_so_far`. A member that joined later gets its model when the run finishes."""
    record = best_so_far(folder)
    return None if record is None else record.step


def offers(folder: Path, *, peers: Sequence[Peer], mine: Peer) -> list[int]:
    """The steps that peer `mine` can resume from, oldest first: those with an undamaged manifest and shards.

    If the same `peers` wrote a checkpoint, only the shard of `mine` is checked, since they may not share a disk. They
    resume from the newest step that all of them offer.
    """
    steps: list[int] = []
    for step in begun(folder):
        with suppress(DamagedError):
            found = find(folder, step)
            _verify_shards(found, only=[mine] if sorted(found.shards) == sorted(peers) else None)
            if found.is_resumable:
                steps.append(step)
    return steps


def damages(folder: Path, *, after: int = -1) -> list[str]:
    """What is wrong with each committed checkpoint that is newer than that of step `after`, the newest first."""
    notes: list[str] = []
    for step in reversed(committed(folder)):
        if step <= after:
            break
        name = step_folder(folder, step).name
        try:
            _verify_shards(find(folder, step))
            notes.append(f"{name}: not all workers have it")
        except DamagedError as error:
            notes.append(f"{name}: {error.problem}")
    return notes


def find(folder: Path, step: int) -> Found:
    """The committed checkpoint of `step`; its manifest is verified, its shards are not yet read.

    Raises:
        DamagedError: the manifest is missing, cut short or altered.
    """
    path = step_folder(folder, step)
    file = path / MANIFEST
    try:
        raw = json.loads(file.read_bytes())
        sha256 = raw.pop("sha256")
        if sha256 != _body_digest(raw) or raw["step"] != step:
            raise DamagedError("the manifest was altered", file=str(file))
        if raw["format"] != FORMAT:
            raise UserError(f"checkpoint format {raw['format']}, this version reads {FORMAT}", file=str(file))
        shards = {peer: ShardInfo(**info) for peer, info in raw["shards"].items()}
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        raise DamagedError(f"the manifest cannot be read ({type(error).__name__})", file=str(file)) from error
    return Found(path=path, step=step, shards=shards, meta=migrations.manifest_meta(raw["meta"], path))


def read_shard(found: Found, peer: Peer) -> Shard:
    """`peer`'s shard, verified. Its tensors are memory-mapped, so they are paged in on use and can be evicted.

    Raises:
        UserError: `peer` has no shard here, or it is damaged.
    """
    with safetensors.safe_open(shard_file(found, peer), framework="pt") as file:
        texts, tensors = file.metadata(), {key: file.get_tensor(key) for key in file.keys()}  # noqa: SIM118
    meta = json.loads(texts["meta"])
    return Shard(
        tensors=migrations.shard_tensors(tensors, meta),
        scalars=json.loads(texts["scalars"]),
        meta=migrations.shard_meta(meta, found.path),
    )


def shard_file(found: Found, peer: Peer) -> Path:
    """The safetensors file of `peer`'s shard, verified.

    Raises:
        UserError: `peer` has no shard here, or it is damaged.
    """
    if peer not in found.shards:
        raise UserError(f"no shard of {peer}", file=str(found.path), hint="resume on the same devices")
    _verify_shards(found, only=(peer,))
    return found.path / found.shards[peer].file


def withdraw(folder: Path, step: int) -> None:
    """Delete the checkpoint of `step`, manifest first, so that an interrupted deletion leaves no checkpoint."""
    path = step_folder(folder, step)
    try:
        ours = {info.file for info in find(folder, step).shards.values()}
    except UserError:
        ours = {file.name for file in path.glob("*.safetensors")}
    (path / MANIFEST).unlink(missing_ok=True)
    for file in list(path.glob("*")):
        if file.name in ours or file.name.endswith((".safetensors.part", f"{MANIFEST}.part")):
            file.unlink(missing_ok=True)
    with suppress(OSError):  # another peer was quicker, or there are files that are not ours
        path.rmdir()


def _have_aliases(tensors: Mapping[str, Tensor]) -> bool:
    """Whether two are the same memory, which the library refuses. An evaluated model may be the agreed weights."""
    addresses = [t.data_ptr() for t in tensors.values() if t.ndim and t.numel()]
    return len({*addresses}) < len(addresses)


def _own(t: Tensor) -> Tensor:
    """`t` as safetensors needs it: contiguous, resolved by `plain`, and not a step count that parameters share."""
    t = plain(t).contiguous()
    return t if t.ndim else t.clone()


def is_intact(folder: Path, step: int, mine: Peer | None) -> bool:
    """Whether all shards of a checkpoint are intact; with `mine`, that peer's and the others on this disk."""
    try:
        found = find(folder, step)
        _verify_shards(found, only=None if mine is None else {mine, *local_shards(found)})
    except UserError:
        return False
    return True


def local_shards(found: Found) -> list[Peer]:
    """The peers whose shards are on this disk."""
    return [peer for peer, info in found.shards.items() if (found.path / info.file).exists()]


def begun(folder: Path) -> list[int]:
    """The steps of all checkpoint folders, committed or not, in ascending order."""
    found = [path for path in folder.iterdir() if path.is_dir()] if folder.is_dir() else []
    steps = sorted({int(match[1]) for path in found if (match := _STEP.fullmatch(path.name))})
    return [step for step in steps if step_folder(folder, step) in found]


def _verify_shards(found: Found, *, only: Collection[Peer] | None = None) -> None:
    for info in found.shards.values():
        if only is None or info.peer in only:
            _verify_shard(found.path / info.file, info)


def _verify_shard(file: Path, info: ShardInfo) -> None:
    try:
        stream = file.open("rb")
    except OSError as error:
        raise DamagedError(f"shard {info.file} cannot be read ({type(error).__name__})", file=str(file)) from error
    with stream:
        sha256 = hashlib.file_digest(stream, "sha256").hexdigest()
        nbytes = stream.tell()
    if nbytes != info.nbytes:
        raise DamagedError(f"shard {info.file} has {nbytes} bytes instead of {info.nbytes}", file=str(file))
    if sha256 != info.sha256:
        raise DamagedError(f"shard {info.file} has another digest", file=str(file))


def _digest(file: Path) -> str:
    with file.open("rb") as stream:
        return hashlib.file_digest(stream, "sha256").hexdigest()


def _body_digest(body: Mapping[str, Any]) -> str:
    return hashlib.sha256(json.dumps(body, sort_keys=True).encode()).hexdigest()
