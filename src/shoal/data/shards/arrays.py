"""The reader of files that are arrays of ready token ids. Nothing is added between their ids."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

from shoal.data import token_arrays
from shoal.data.shards.parts import Content, Part, Reading
from shoal.data.shards.readers import UnusableFileError

REMOTE = False


def accepts(name: str, reading: Reading) -> bool:
    return reading.arrays


def parts(name: str, reading: Reading) -> Iterator[Part]:
    layout = _layout(name)
    count = max(1, round(layout.count / reading.part_bytes))
    for start, stop in pairwise(layout.count * number // count for number in range(count + 1)):
        nbytes = (stop - start) * layout.dtype.itemsize
        yield Part(reader="arrays", file=name, place={"range": [start, stop]}, bytes=nbytes, opens=False, closes=False)


def read(part: Part, reading: Reading) -> list[Content]:
    return [token_arrays.read(Path(part.file), _layout(part.file), *part.place["range"])]


def _layout(name: str) -> token_arrays.Layout:
    if (layout := token_arrays.layout_of(Path(name))) is None:
        raise UnusableFileError("not an array of tokens")
    return layout
