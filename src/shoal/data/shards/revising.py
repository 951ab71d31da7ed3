"""Adapts a run's index, whose files were read under other rules, to the way in which they are read now.

Shards and blocks keep their places, so the run goes on at about the same point of its order. The held-out text stays
held out, and no further file enters the corpus.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from shoal.data import text, tokens
from shoal.data.decoding import MOST_LOST
from shoal.data.shards import readers
from shoal.data.shards.corpus import ShardedCorpus
from shoal.data.shards.index import TRIAL_WINDOWS, Contents, Index
from shoal.data.shards.parts import Part, Reading, Shard, digest_of, fingerprint
from shoal.data.shards.store import Store
from shoal.errors import UserError
from shoal.utils import progress

_UNREADABLE = (readers.ChangedPartError, readers.UnusableFileError, UserError, ValueError)


@dataclass(frozen=True, slots=True, kw_only=True)
class Revision:
    """An index, and the files that give it other text than before."""

    index: Index
    changed: Sequence[str]


def local_files(index: Index) -> list[str]:
    """The paths of the files from which the shards are made."""
    return sorted({part.file for shard in index.shards for part in shard.parts if not readers.is_remote(part)})


def renamed(index: Index, path_of: Callable[[str], str]) -> Index:
    """`index` with other paths for its files."""

    def moved(shard: Shard) -> Shard:
        parts = tuple(part.model_copy(update={"file": path_of(part.file)}) for part in shard.parts)
        return shard.model_copy(update={"parts": parts})

    return index.with_values(shards=tuple(map(moved, index.shards)))


def revised(corpus: ShardedCorpus, left_out: Collection[str], *, keeps_held_out: bool) -> Revision:
    """The index of `corpus` without the files `left_out`, and with the text that its other files give now.

    Args:
        keeps_held_out: the held-out text stays whole, even if some of it is from those files.

    Raises:
        UserError: too little text remains, or the run needs text from a file that can no longer be decoded.
    """
    index = corpus.index
    sizes, changed = _compared(index, left_out)
    replacements = dict[str, list[Part]]()
    unreadable = dict[str, Exception]()
    held_out = _held_out_fingerprints(corpus) if changed else set[int]()
    for file in changed:
        try:
            replacements |= _replacements(index, file, held_out)
        except _UNREADABLE as error:
            unreadable[file] = error
    parts = [part for shard in index.shards for part in shard.parts]
    if sum(part.bytes for part in parts if part.file in unreadable) <= MOST_LOST * sum(part.bytes for part in parts):
        left_out = {*left_out, *unreadable}
        unreadable.clear()

    def with_parts(shard: Shard, parts: Sequence[Part]) -> Shard:
        if tuple(parts) == shard.parts:
            return shard
        return Shard.of(parts, sum(sizes.get(_key(part)) or _text_bytes(part, index.reading) for part in parts))

    shards = list[Shard]()
    for number, shard in enumerate(index.shards):
        remaining = [part for part in shard.parts if part.file not in left_out]
        if number != index.held_out:
            shard = with_parts(shard, [new for part in remaining for new in replacements.get(_key(part), [part])])
        elif len(remaining) < len(shard.parts) and not keeps_held_out:
            shard = with_parts(shard, [part for part in remaining if part.file not in changed])
        needed = [part.file for part in shard.parts if part.file in unreadable]
        if needed and not (shard is index.shards[number] and corpus.store.has(number)):
            error = unreadable[needed[0]]
            problem = f"the run needs text that can no longer be read: {getattr(error, 'problem', error)}"
            raise UserError(problem, file=needed[0], hint="repair it or save it as UTF-8, and resume")
        shards.append(shard)
    if tuple(shards) != index.shards:
        index = _counted(corpus, shards)
    return Revision(index=index, changed=[file for file in changed if file not in unreadable])


def _key(part: Part) -> str:
    return part.model_dump_json()


def _text_bytes(part: Part, reading: Reading) -> int:
    """The size of a part's text; an estimate if it is remote or cannot be read."""
    with suppress(OSError, *_UNREADABLE):
        if not readers.is_remote(part):
            return sum(len(piece.content) for piece in readers.pieces_of(part, reading))
    return part.bytes


def _compared(index: Index, left_out: Collection[str]) -> tuple[dict[str, int], list[str]]:
    """The size of each local part that has the same text as before, and the files of the others."""
    sizes = dict[str, int]()
    changed = set[str]()
    files = {file for file in local_files(index) if file not in left_out and Path(file).is_file()}
    parts = sorted((part for shard in index.shards for part in shard.parts if part.file in files), key=_position)
    for part in progress.counted(parts, "checking the text", len(parts)):
        try:
            sizes[_key(part)] = sum(len(piece.content) for piece in readers.pieces_of(part, index.reading))
        except _UNREADABLE:
            changed.add(part.file)
    return sizes, sorted(changed)


def _position(part: Part) -> tuple[Any, ...]:
    place = part.place
    return part.file, place.get("group", 0), *place.get("range", ()), *place.get("rows", ())


def _held_out_fingerprints(corpus: ShardedCorpus) -> set[int]:
    """Those of the held-out documents, of which only the tokens are left."""
    index = corpus.index
    if index.held_out is None or not corpus.store.has(index.held_out) or not index.end:
        return set()
    documents = tokens.split_after(corpus.store.read(index.held_out), index.end[-1])
    return {fingerprint(corpus.decode(ids[len(index.begin) : -len(index.end)].tolist()).encode()) for ids in documents}


def _replacements(index: Index, file: str, held_out: Collection[int]) -> dict[str, list[Part]]:
    """For each training part of a changed file, those that now cover about the same range of it."""
    before = defaultdict[tuple[Any, ...], list[Part]](list)
    for part in (part for shard in index.shards for part in shard.parts if part.file == file):
        before[_position(part)].append(part)
    now = list(_parts_of(file, next(iter(before.values()))[0].reader, index.reading, held_out))
    replacements = dict[str, list[Part]]()
    for number, position in enumerate(sorted(before)):
        parts = now[number * len(now) // len(before) : (number + 1) * len(now) // len(before)]
        for earlier in before[position]:
            cut = [part and part.model_copy(update={"tail": earlier.tail}) for part in parts[-1:]]
            replacements[_key(earlier)] = [part for part in (*parts[:-1], *cut) if part]
    return replacements


def _parts_of(file: str, reader_name: str, reading: Reading, held_out: Collection[int]) -> Iterator[Part | None]:
    """The parts of a file, which omit the documents that are `held_out`. None stands for one without any other."""
    reader = readers.reader_named(reader_name)
    for part in reader.parts(file, reading):
        documents = list(reader.read(part, reading))
        prints = {fingerprint(document) for document in documents if len(document)}
        omitted = tuple(sorted(each for each in prints if each in held_out))
        values: dict[str, Any] = {"digest": digest_of(documents), "omitted": omitted}
        if any(not isinstance(document, bytes) for document in documents):
            values |= {"opens": False, "closes": False}
        yield part.model_copy(update=values) if len(omitted) < len(prints) else None


def _counted(corpus: ShardedCorpus, shards: Sequence[Shard]) -> Index:
    """The index with these shards in the places of its own, without the empty ones.

    A block that has become too small joins its neighbour. The first block is tokenised.
    """
    earlier = corpus.index
    remaining = [number for number, shard in enumerate(shards) if shard.parts]
    numbers = {old: new for new, old in enumerate(remaining)}
    blocks = list[tuple[tuple[int, ...], int]]()
    for block in earlier.blocks:
        before, now = (sum(each[number].bytes for number in block.shards) for each in (earlier.shards, shards))
        members = tuple(numbers[number] for number in block.shards if number in numbers)
        count = round(block.tokens * now / max(1, before))
        if blocks and (count <= earlier.sequence or blocks[-1][1] <= TRIAL_WINDOWS * earlier.sequence):
            blocks[-1] = (blocks[-1][0] + members, blocks[-1][1] + count)
        else:
            blocks.append((members, count))
    held_out = None if earlier.held_out is None else numbers.get(earlier.held_out)
    index = earlier.with_values(
        shards=tuple(shards[number] for number in remaining), held_out=held_out, accounting=None
    )
    store = Store(index, corpus.tokenizer, corpus.store.kept)
    first = blocks[0][0]
    store.make(first)
    counts = tuple(len(store.read(number)) for number in first)
    text.check_tokens(sum(counts), 0, index.sequence, 0.0, validation=False)
    blocks[0] = (first, sum(counts))
    return index.with_values(
        blocks=tuple(Contents(shards=members, tokens=count) for members, count in blocks),
        first_counts=counts,
        held_out_tokens=0 if held_out is None else len(store.read(held_out)),
    )
