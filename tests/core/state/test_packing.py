"""Serialising states, and spooling copies of them."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch

from shoal.core.state import packing
from shoal.core.state.packing import Reader, Spool, pack, unpack


@pytest.mark.parametrize("piece_bytes", [1, 7, 4096])
def test_every_dtype_and_layout_survives_any_piece_size(piece_bytes: int) -> None:
    state = {
        "flag": torch.tensor([True, False, True]),
        "transposed": torch.arange(6.0).view(2, 3).t(),
        "conjugate": torch.tensor([1 + 2j], dtype=torch.complex128).conj(),
        "expanded": torch.ones(1, dtype=torch.bfloat16).expand(3),
        "step": torch.tensor(5.0),
        "empty": torch.empty(0, 4),
    }
    packed = pack({**state, "count": 3, "scale": 0.5})
    reader = Reader(packed)
    pieces = [reader.read(min(piece_bytes, packed.nbytes - start)) for start in range(0, packed.nbytes, piece_bytes)]
    result = unpack(torch.cat(pieces))
    assert (result.pop("count"), result.pop("scale")) == (3, 0.5)
    torch.testing.assert_close(result, state, rtol=0, atol=0)


def framed(tensors: object, scalars: object, payload_bytes: int) -> bytes:
    header = json.dumps({"tensors": tensors, "scalars": scalars}).encode().ljust(120)
    return len(header).to_bytes(8, "little") + header + bytes(payload_bytes)


@pytest.mark.parametrize(
    "raw",
    [
        b"",
        b"\x05\0\0\0\0\0\0\0{}",
        b"\xff" * 40,
        b"\x02\0\0\0\0\0\0\0{}",
        framed({"x": ["float32", [8]]}, {}, 16),
        framed({"x": ["float32", [4]]}, {}, 32),
        framed({"x": ["load", [4]]}, {}, 16),
        framed({}, {"x": "text"}, 0),
    ],
)
def test_malformed_bytes_are_refused(raw: bytes) -> None:
    assert unpack(torch.tensor(list(framed({"x": ["float32", [4]]}, {}, 16)), dtype=torch.uint8)).keys() == {"x"}
    with pytest.raises(ValueError, match="not readable"):
        unpack(torch.tensor(list(raw), dtype=torch.uint8))


def test_spooled_copies_outlast_changes_and_leave_no_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(packing, "MEMORY_BYTES", 1000)
    monkeypatch.setattr(packing, "READ_BYTES", 100)
    spool, values = Spool(tmp_path), torch.zeros(200)
    copies = [spool.keep(pack({"x": values.fill_(n)})) for n in range(3)]
    assert [unpack(copy.read())["x"].tolist() for copy in copies] == [[float(n)] * 200 for n in range(3)]
    assert not list(tmp_path.iterdir())


def test_an_unwritable_spool_fails_or_falls_back_to_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(packing, "MEMORY_BYTES", 0)
    spool, packed = Spool(tmp_path / "missing"), pack({"x": torch.ones(3)})
    with pytest.raises(FileNotFoundError):
        spool.keep(packed)
    assert torch.equal(spool.keep_anyway(packed).read(), packed.read())
