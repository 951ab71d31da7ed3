"""The tables of docs/compress.md are what the code computes."""

from __future__ import annotations

from pathlib import Path

import pytest

from shoal.compress import adaptive_top_k, parse
from shoal.utils import registry

DOC = (Path(__file__).parents[2] / "docs" / "compress.md").read_text(encoding="utf-8")
NAMES = ["none", "fp16", "int8/256", "int4/256", "top-k/0.1", "top-k/0.1/fp16", "top-k/0.1/int8", "top-k/0.01"]
NAMES += ["random-k/0.01", "random-k/0.01/plain", "sign", "top-signs/64/4096", "int8/256/random", "int4/256/random"]
NAMES += ["rotated/8", "rotated/6", "rotated/4"]


@pytest.mark.parametrize("name", NAMES)
def test_the_table_of_bytes(name: str) -> None:
    codec = parse(name)
    nbytes = codec.nbytes(10**6, 4)
    assert f"| `{name}` | {nbytes:,} | {4e6 / nbytes:.1f} | {codec.contraction(1000):.4g} |" in DOC.splitlines()


def test_the_table_of_links() -> None:
    for (source, _), codec in adaptive_top_k(
        {(s, "b"): float(s) for s in ("1", "5", "20", "400", "10000")}, 100
    ).items():
        time = float(source) * codec.nbytes(10**6, 4) / 4e6
        assert f"| {source} s | `{codec.name}` | {time:.4g} s |" in DOC.splitlines()


def test_every_codec_has_its_row_with_its_options() -> None:
    rows = [line for line in DOC.splitlines() if line.startswith("| `")]
    for name in registry.names("compress"):
        fields = registry.load("compress", name).Options.model_fields
        row = next(line for line in rows if line.startswith(f"| `{name}` |"))
        assert all(f"`{field} = " in row for field in fields)
