"""Files of which only some pieces are present."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from shoal.hub import pieces
from shoal.hub.pieces import PIECE_BYTES, Absent, Writer

CONTENT = random.Random(0).randbytes(3 * PIECE_BYTES + 5)
PIECES = [*pieces.pieces_of(CONTENT)]


def read(path: Path, start: int, stop: int) -> bytes:
    with pieces.open_range(path, start, stop) as content:
        return content.read(stop - start)


def test_only_committed_pieces_can_be_read(tmp_path: Path) -> None:
    writer = Writer(path := tmp_path / "file", len(CONTENT))
    writer.put(1, PIECES[1])
    writer.commit()
    writer.put(2, PIECES[2])  # and the machine fails
    assert pieces.absent(path, len(CONTENT)) == {0, 2, 3} and pieces.exists(path) and not path.exists()
    assert read(path, PIECE_BYTES, 2 * PIECE_BYTES) == PIECES[1]
    for start, stop in ((PIECE_BYTES - 1, PIECE_BYTES + 1), (PIECE_BYTES, 2 * PIECE_BYTES + 1), (0, len(CONTENT))):
        with pytest.raises(Absent):
            read(path, start, stop)


def test_two_writers_complete_one_file(tmp_path: Path) -> None:
    one, other = (Writer(tmp_path / "file", len(CONTENT)) for _ in range(2))
    for number, piece in enumerate(PIECES):
        (one if number % 2 else other).put(number, piece)
    one.commit()
    other.commit()
    one.put(0, PIECES[0])
    one.commit()
    assert [path.name for path in tmp_path.iterdir()] == ["file"]
    assert read(tmp_path / "file", 0, len(CONTENT)) == CONTENT and not pieces.absent(tmp_path / "file", len(CONTENT))


def test_a_record_does_not_outlive_its_file(tmp_path: Path) -> None:
    writer = Writer(path := tmp_path / "file", len(CONTENT))
    writer.put(0, PIECES[0])
    writer.commit()
    (tmp_path / "file.part").unlink()
    assert pieces.absent(path, len(CONTENT)) == {0, 1, 2, 3}
    Writer(path, len(CONTENT))
    with pytest.raises(Absent):
        read(path, 0, 1)
