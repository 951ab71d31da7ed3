"""Two thin factors: exact where the rank suffices, a projection elsewhere."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor

from shoal.compress import Codec, Packet, parse
from shoal.compress.low_rank import nearly_square


def generator() -> torch.Generator:
    return torch.Generator().manual_seed(7)


def there_and_back(codec: Codec, x: Tensor) -> Tensor:
    return codec.decode(codec.encode(x, generator()), torch.empty_like(x))


@pytest.mark.parametrize("name", ["low-rank/1", "low-rank/3"])
@pytest.mark.parametrize("dtype", [torch.float64, torch.float32, torch.float16, torch.bfloat16])
def test_any_tensor_in_as_many_bytes_as_it_says(name: str, dtype: torch.dtype) -> None:
    codec = parse(name)
    for shape in [(), (0,), (0, 5), (1,), (3, 1), (2, 3, 4, 5), (300,), (70_000,)]:
        x = torch.randn(shape, generator=generator()).to(dtype)
        packet = codec.encode(x, generator())
        assert packet.nbytes == codec.nbytes(x.numel(), x.element_size()) <= x.numel() * x.element_size()
        back = codec.decode(packet, torch.empty_like(x))
        assert back.shape == x.shape and back.dtype == x.dtype and bool(back.isfinite().all())


@pytest.mark.parametrize("bad", [float("nan"), float("inf")])
def test_what_is_not_finite_stays_visible_and_packets_are_checked(bad: float) -> None:
    codec, x = parse("low-rank/3"), torch.randn(1000, generator=generator())
    packet = codec.encode(x)
    for wrong in (Packet(()), Packet(packet.parts[:1]), Packet(tuple(part[:-1] for part in packet.parts))):
        with pytest.raises(ValueError, match="a packet of"):
            codec.decode(wrong, x)
    x[321] = bad
    assert not there_and_back(codec, x).isfinite().all()


@pytest.mark.parametrize("numel", [144, 150, 1000])
def test_low_rank_is_exact_where_the_matrix_has_that_rank(numel: int) -> None:
    """Square and padded matrices, and a rank too high to save anything."""
    rows, columns = nearly_square(numel)
    assert (rows - 1) * columns < numel <= rows * columns and abs(rows - columns) <= 1
    a, b = (torch.randn(size, 2, generator=generator(), dtype=torch.float64) for size in (rows, columns))
    b[-(rows * columns - numel) or columns :] = 0.0  # what is filled up must be zero for the rank to be 2
    x = (a @ b.T).reshape(-1)[:numel]
    for name in ("low-rank/2", "low-rank/3"):
        assert torch.allclose(there_and_back(parse(name), x), x, rtol=0, atol=1e-12)
    assert torch.equal(there_and_back(parse("low-rank/99"), x), x)


def test_low_rank_projects_and_keeps_its_promise_in_the_mean() -> None:
    codec, kept = parse("low-rank/4"), 0.0
    for seed in range(60):
        x = torch.randn(1024, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)
        back = codec.decode(codec.encode(x, torch.Generator().manual_seed(seed)), x)
        assert float(back @ (x - back)) == pytest.approx(0.0, abs=1e-9)  # orthogonal: never longer than x
        kept += float(back.square().sum() / x.square().sum()) / 60
    assert 1 > kept > codec.contraction(1024)
    for size in (1e30, 1e-30):
        back = there_and_back(codec, size * torch.randn(1024, generator=generator()))
        assert back.isfinite().all() and float(back.abs().max()) > 0.1 * size
