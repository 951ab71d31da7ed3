from __future__ import annotations

import asyncio
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal.analysis.doctor.protocol import (
    CHUNK,
    LINE_LIMIT,
    STEADY,
    PathError,
    number_field,
    receive_chunks,
    receive_line,
    send_chunks,
    text_field,
)


class Sink:
    """A writer into a reader."""

    def __init__(self, reader: asyncio.StreamReader) -> None:
        self._reader = reader

    def write(self, data: bytes) -> None:
        self._reader.feed_data(data)

    async def drain(self) -> None:
        await asyncio.sleep(0)


@given(most=st.integers(0, 10 * CHUNK))
def test_what_is_poured_is_drunk(most: int) -> None:
    async def main() -> tuple[int, float]:
        reader = asyncio.StreamReader()
        writer: Any = Sink(reader)
        await send_chunks(writer, 60.0, most, 5.0)
        return await receive_chunks(reader, 5.0, 60.0)

    nbytes, seconds = asyncio.run(main())
    assert nbytes == (most - CHUNK if most - CHUNK >= STEADY else most) and seconds > 0


def test_pieces_that_never_end_are_left() -> None:
    """Each of them is in time."""

    async def feed(reader: asyncio.StreamReader) -> None:
        while True:
            reader.feed_data((1).to_bytes(4, "big") + b"x")
            await asyncio.sleep(0)

    async def main() -> None:
        reader = asyncio.StreamReader()
        feeding = asyncio.create_task(feed(reader))
        try:
            await receive_chunks(reader, 60.0, 0.05)
        finally:
            feeding.cancel()

    with pytest.raises(PathError, match="does not stop"):
        asyncio.run(main())


async def heard(line: bytes) -> dict[str, Any]:
    reader = asyncio.StreamReader(limit=LINE_LIMIT + CHUNK)
    reader.feed_data(line)
    reader.feed_eof()
    return await receive_line(reader, 5.0)


@pytest.mark.parametrize("extra", [0, 1])
def test_a_line_may_be_so_long_and_no_longer(extra: int) -> None:
    line = b'{"a": "' + b"x" * (LINE_LIMIT + extra - 10) + b'"}\n'
    assert len(line) == LINE_LIMIT + extra
    if extra:
        with pytest.raises(PathError, match="another protocol"):
            asyncio.run(heard(line))
    else:
        assert "a" in asyncio.run(heard(line))


@given(line=st.binary(max_size=100))
def test_a_line_is_an_object_or_trouble(line: bytes) -> None:
    said: object = {}
    try:
        said = asyncio.run(heard(line))
    except PathError as failure:
        said = {"trouble": str(failure)}
    assert isinstance(said, dict) and str(said.get("trouble", "")).isprintable()


@pytest.mark.parametrize("value", [None, True, "1", -1, float("nan"), float("inf"), 10**400, [1]])
def test_what_is_no_number(value: object) -> None:
    with pytest.raises(PathError):
        number_field({"n": value}, "n")


def test_texts_of_others_are_short_and_printable() -> None:
    assert text_field({"v": "0.1.0"}, "v") == "0.1.0"
    for text in ("\x1b[31mred", "x" * 10_000, "two\nlines"):
        assert text_field({"v": text}, "v").isprintable() and len(text_field({"v": text}, "v")) <= 410
