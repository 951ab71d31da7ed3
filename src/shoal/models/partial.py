"""A member's copy of a run's pretrained model, possibly with only some pieces of the files (`shoal.hub.pieces`).

The folder has a manifest, written on a machine with all weights. It holds the hash of every piece and everything else
that depends on the whole files, so a partial copy builds the same skeleton and has the same digests as the original.
"""

from __future__ import annotations

import hashlib
from collections.abc import Generator, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import groupby
from pathlib import Path
from typing import Annotated

from pydantic import BaseModel, ConfigDict, Field

from shoal.errors import UserError
from shoal.hub import pieces, repositories
from shoal.hub.pieces import PIECE_BYTES, Artifact
from shoal.utils import system
from shoal.utils.files import duplicate, write_whole
from shoal.utils.text import size

MANIFEST = "shoal-manifest.json"
COMMIT_PIECES = 128
"""Number of pieces after which a download from the Hub is synced to disk."""
_WEIGHT_SUFFIXES = (".safetensors", ".part", ".pieces", ".piece")

FileName = Annotated[str, Field(pattern=r"^\w[\w.-]*\.safetensors$")]
Extent = tuple[str, int, int]
"""A weight file's name, and a range of its bytes."""
Wanted = dict[str, list[int]]
"""Piece numbers by file name."""


class Origin(BaseModel):
    """A model on the Hub. `converted`: the Hub's files are not safetensors, so their bytes differ from the run's."""

    model_config = ConfigDict(strict=True, frozen=True)
    name: Annotated[str, Field(pattern=r"^\w[\w.-]*/\w[\w.-]*$")]
    commit: Annotated[str, Field(pattern=r"^[0-9a-f]{40}$")]
    converted: bool = False


class Manifest(BaseModel):
    """Describes the complete weight files.

    Args:
        checkpoint: `shoal.models.weight_files.digest` of all tensors.
        digests: `shoal.models.trained.digests` of the files.
        equal: results of the comparisons by which ``from_pretrained`` decides whether to tie weights.
    """

    model_config = ConfigDict(strict=True, frozen=True)
    origin: Origin | None
    files: dict[FileName, Artifact]
    checkpoint: str
    digests: dict[str, str]
    equal: dict[str, bool]


def manifest_in(folder: Path) -> Manifest | None:
    """None unless `folder` is a member's copy.

    Raises:
        UserError: the manifest is damaged.
    """
    try:
        return Manifest.model_validate_json((folder / MANIFEST).read_bytes())
    except FileNotFoundError, NotADirectoryError:
        return None
    except ValueError as error:
        raise UserError("damaged", file=str(folder / MANIFEST), hint="delete its folder and join again") from error


def if_partial(folder: Path) -> Manifest | None:
    """The manifest of `folder`, if some of its weights are missing."""
    found = manifest_in(folder)
    return found if found is not None and not all((folder / name).is_file() for name in found.files) else None


class Copy:
    """The weight files that `manifest` lists, in `folder`."""

    def __init__(self, folder: Path, manifest: Manifest) -> None:
        self.folder, self.files = folder, manifest.files
        self._origin = None if manifest.origin is None or manifest.origin.converted else manifest.origin

    @property
    def everything(self) -> list[Extent]:
        return [(name, 0, artifact.size) for name, artifact in self.files.items()]

    def missing(self, extents: Iterable[Extent]) -> Wanted:
        """The pieces of `extents` that have not been downloaded, in order."""
        absent = {name: pieces.absent(self.folder / name, artifact.size) for name, artifact in self.files.items()}
        wanted: dict[str, dict[int, None]] = {}
        for name, start, stop in extents:
            if numbers := [number for number in pieces.covering(start, stop) if number in absent[name]]:
                wanted.setdefault(name, {}).update(dict.fromkeys(numbers))
        return {name: [*numbers] for name, numbers in wanted.items()}

    def bytes_of(self, wanted: Mapping[str, Sequence[int]]) -> int:
        return sum(self.files[name].bytes_of(number) for name, numbers in wanted.items() for number in numbers)

    def link_cached(self) -> None:
        """Use the files in this machine's Hugging Face cache that have the right hashes."""
        for name, artifact in self.files.items():
            path = self.folder / name
            if not path.is_file() and (cached := self.cached(name, artifact)) is not None:
                with suppress(OSError):  # without links it is downloaded
                    path.unlink(missing_ok=True)  # a link to a file that has been deleted
                    system.link(cached, path)

    def cached(self, name: str, artifact: Artifact) -> Path | None:
        """The model's file of this name in the Hugging Face cache, if it is there with the hashes of `artifact`."""
        if self._origin is None:
            return None
        path = repositories.cached_file(self._origin.name, self._origin.commit, name)
        return path if path is not None and Artifact.of(path) == artifact else None

    def read_from_hub(self, name: str, numbers: range) -> Generator[bytes]:
        """These pieces of a file, verified, from one request; this blocks.

        Raises:
            hub.Unavailable: the Hub does not provide them.
        """
        if self._origin is None:
            raise repositories.Unavailable("these files are not on the Hub")
        artifact = self.files[name]
        hashes = artifact.hashes
        start = numbers.start * PIECE_BYTES
        stop = min(artifact.size, numbers.stop * PIECE_BYTES)
        stream = repositories.read_range(self._origin.name, self._origin.commit, name, start, stop, PIECE_BYTES)
        for number, piece in zip(numbers, stream, strict=False):
            if hashlib.sha256(piece).digest() != hashes[number]:
                raise repositories.Unavailable(f"{name} of {self._origin.name} on the Hub differs from the run's")
            yield piece

    def from_hub(self, wanted: Mapping[str, Sequence[int]]) -> str:
        """Download pieces; this blocks. Returns why the Hub did not provide them, or "" if it did.

        Raises:
            OSError: they cannot be stored.
        """
        for name, numbers in wanted.items():
            writer = pieces.Writer(self.folder / name, self.files[name].size)
            try:
                for run in _runs(numbers):
                    for number, piece in zip(run, self.read_from_hub(name, run), strict=True):
                        writer.put(number, piece)
                        if number % COMMIT_PIECES == 0:
                            writer.commit()
            except repositories.Unavailable as error:
                return str(error)
            finally:
                writer.commit()
        return ""


def complete(folder: Path, extents: Sequence[Extent]) -> None:
    """If `folder` is a partial copy, fetch `extents` from the Hugging Face cache or the Hub.

    Raises:
        UserError: neither has them, or the disk is full.
    """
    if (manifest := if_partial(folder)) is None or not (copy := Copy(folder, manifest)).missing(extents):
        return
    copy.link_cached()
    if not (wanted := copy.missing(extents)):
        return
    try:
        why = copy.from_hub(wanted)
        while (rest := copy.missing(extents)) and rest != wanted:  # the answer has broken off
            wanted = rest
            why = copy.from_hub(wanted)
    except OSError as error:
        why = f"they cannot be stored: {error.strerror}"
    if wanted := copy.missing(extents):
        problem = f"this machine lacks {size(copy.bytes_of(wanted))} of the base model's {', '.join(wanted)} ({why})"
        hint = "copy the original files into this folder, or export on a member that has the whole model"
        raise UserError(problem, file=str(folder), hint=hint)


def keep(folder: Path, kept: Path, skeleton: Iterable[Extent]) -> None:
    """If `folder` is a member's copy, store in `kept` what `restore` needs: its settings and the pieces of `skeleton`.

    Weights that the Hub cannot supply again are kept too, where hard links make that free.

    Raises:
        OSError: `kept` cannot be written.
    """
    if (manifest := manifest_in(folder)) is None:
        return
    for file in folder.iterdir():
        if file.suffix not in _WEIGHT_SUFFIXES:
            duplicate(file, kept / file.name, link=True)
    for name, start, stop in skeleton:
        for number in pieces.covering(start, stop):
            if not (path := kept / f"{name}.{number}.piece").exists():
                first = number * PIECE_BYTES
                with suppress(pieces.Absent), pieces.open_range(folder / name, first, first + 1) as content:
                    write_whole(path, content.read(PIECE_BYTES))
    if manifest.origin is None or manifest.origin.converted:
        for name in manifest.files:
            with suppress(OSError):  # the members can supply them again
                pieces.link(folder / name, kept / name)


def restore(kept: Path, folder: Path) -> bool:
    """Rebuild a member's copy in `folder` from what `keep` has stored. Returns whether any of its files was missing.

    Raises:
        UserError: `folder` cannot be written.
    """
    if (manifest := manifest_in(kept)) is None:
        return False
    settings = [file.name for file in kept.iterdir() if file.suffix not in _WEIGHT_SUFFIXES]
    has_settings = all((folder / name).is_file() for name in settings)
    if has_settings and all(pieces.exists(folder / name) for name in manifest.files):
        return False
    try:
        folder.mkdir(parents=True, exist_ok=True)
        Copy(folder, manifest).link_cached()
        for name, artifact in manifest.files.items():
            if not pieces.exists(folder / name):
                _restore_weights(kept / name, folder / name, artifact.size)
        for file in sorted(kept.iterdir(), key=lambda file: file.name == MANIFEST):  # last, since it marks completion
            if file.suffix not in _WEIGHT_SUFFIXES:
                duplicate(file, folder / file.name, link=True)
    except OSError as error:
        hint = "free some space, or set XDG_CACHE_HOME to a folder on another disk"
        raise UserError(f"cannot be written: {error.strerror}", file=str(folder), hint=hint) from error
    return True


def _restore_weights(kept: Path, file: Path, nbytes: int) -> None:
    file.unlink(missing_ok=True)  # a link to a file that has been deleted
    with suppress(OSError):
        pieces.link(kept, file)
    if pieces.exists(file):
        return
    writer = pieces.Writer(file, nbytes)
    for piece in kept.parent.glob(f"{kept.name}.*.piece"):
        writer.put(int(piece.suffixes[-2][1:]), piece.read_bytes())
    writer.commit()


def _runs(numbers: Iterable[int]) -> list[range]:
    """`numbers` as consecutive ranges."""
    groups = ([n for _, n in run] for _, run in groupby(enumerate(sorted(numbers)), lambda pair: pair[1] - pair[0]))
    return [range(group[0], group[-1] + 1) for group in groups]
