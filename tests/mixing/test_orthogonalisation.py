"""The orthogonalisation of an owner's mean delta, against the singular value decomposition."""

import random
from functools import partial

import pytest
import torch
from torch import nn
from torch.utils.flop_counter import FlopCounterMode

from mixing.harness import Setting
from mixing.test_timing import time_only
from shoal.core.state import make_blocks, plan_blocks
from shoal.core.world import Owners
from shoal.mixing import adaptive
from shoal.mixing.deltas.flat_range import FlatRange
from shoal.mixing.deltas.orthogonalisation import (
    FLOPS_SHARE,
    LONGEST_SIDE,
    Tiles,
    balanced,
    flops_per_element,
    longest_side,
    orthogonalised,
    tiles_of,
)
from shoal.optim.muon import Muon

CPU = torch.device("cpu")


def buckets_of(model, optimizer=torch.optim.SGD):
    names = [name for name, _ in model.named_parameters()]
    specs = plan_blocks(model, names, bucket_bytes=2048, decay_of=lambda *_: True)
    return make_blocks(model, specs, Owners(0, ("a",)), lambda flat, _: optimizer([flat]))


def language_model():
    """Its first and last matrices are the embedding and the head."""
    torch.manual_seed(0)
    layers = [nn.Linear(12, 30), nn.LayerNorm(30), nn.Linear(30, 12), nn.Linear(12, 30), nn.Linear(30, 12)]
    return nn.Sequential(nn.Embedding(50, 12), *layers, nn.Linear(12, 50))


def whole(blocks):
    return FlatRange(blocks, 0, sum(block.numel for block in blocks), torch.float32)


@pytest.mark.parametrize("shape", [(16, 96), (96, 16), (40, 40), (2, 60)])
@pytest.mark.parametrize("scale", [1e-9, 1.0])
def test_a_tile_keeps_its_directions_and_gets_twice_its_norm_in_about_equal_singular_values(shape, scale):
    torch.manual_seed(0)
    left, _, right = torch.linalg.svd(torch.randn(shape), full_matrices=False)
    tile = scale * left * torch.logspace(0, -2, min(shape)) @ right
    (flat,) = orthogonalised(tile[None])
    values = left.T @ flat @ right.T / scale
    torch.testing.assert_close(values, values.diag().diag(), rtol=0, atol=1e-4)
    assert 0 < values.diag().max() < 1.8 * values.diag().min()
    assert flat.norm() / tile.norm() == pytest.approx(2.0)


def test_a_tile_that_has_not_moved_stays_zero():
    assert not orthogonalised(torch.zeros(1, 4, 8)).any()
    assert not balanced(torch.zeros(1, 4, 8)).any()


@pytest.mark.parametrize("scale", [1e-9, 1.0])
def test_balancing_keeps_a_tiles_norm_and_leaves_the_roots_of_its_rows_and_columns_sizes(scale):
    torch.manual_seed(0)
    signs = torch.randn(3, 4).sign()
    sizes = torch.outer(torch.tensor([1.0, 100.0, 0.0]), torch.tensor([4.0, 1.0, 0.0, 9.0]))
    (tile,) = balanced(scale * (signs * sizes)[None])
    torch.testing.assert_close(tile / scale, signs * sizes.sqrt() * sizes.norm() / sizes.sqrt().norm())


@pytest.mark.parametrize("is_tied", [False, True])
def test_only_the_weights_of_linear_layers_change(is_tied):
    model = language_model()
    if is_tied:
        model[-1].weight = model[0].weight
    blocks = buckets_of(model)
    before = {name: p.detach().clone() for name, p in model.named_parameters()}
    values = torch.cat([block.x.detach() for block in blocks])
    Tiles(whole(blocks), LONGEST_SIDE, 32).orthogonalise(values, CPU)
    for block, part in zip(blocks, whole(blocks).split(values), strict=True):
        block.step(part, 0.0)
    for name, p in model.named_parameters():
        is_linear = name in ("1.weight", "3.weight", "4.weight", "5.weight", "6.weight")
        torch.testing.assert_close(p.detach(), orthogonalised(before[name][None])[0] if is_linear else before[name])


@pytest.mark.parametrize(("period", "gain"), [(1, 2.0), (4, 2.0), (8, 2.52), (64, 2.7)])
def test_only_the_gain_of_muons_matrices_rises_with_the_period(period, gain):
    model = language_model()
    blocks = buckets_of(model, partial(Muon, lr=0.1, weight_decay=0.0, momentum=0.9, betas=(0.9, 0.99), eps=1e-8))
    before = {name: float(p.detach().norm()) for name, p in model.named_parameters()}
    values = torch.cat([block.x.detach() for block in blocks])
    Tiles(whole(blocks), LONGEST_SIDE, period).orthogonalise(values, CPU)
    for block, part in zip(blocks, whole(blocks).split(values), strict=True):
        block.x.detach().copy_(part)
    gains = [float(model[k].weight.detach().norm()) / before[f"{k}.weight"] for k in range(7)]
    assert gains == pytest.approx([1.0, gain, 1.0, gain, gain, gain, 1.5], abs=0.005)


def test_the_tiles_of_any_chunk_are_its_whole_rows_of_matrices():
    blocks = buckets_of(language_model())
    matrices = []
    offset = 0
    for block in blocks:
        matrices += [(offset + start, rows, columns) for start, rows, columns in block.matrices]
        offset += block.numel
    draw = random.Random(0)
    for _ in range(200):
        start, stop = sorted(draw.sample(range(offset + 1), 2))
        expected = []
        for first, rows, columns in matrices:
            begins = [first + row * columns for row in range(rows)]
            inside = [(begin, columns) for begin in begins if start <= begin <= stop - columns]
            expected += inside if len(inside) > 1 else []
        tiles = [*tiles_of(FlatRange(blocks, start, stop, torch.float32), 8, 1)]
        found = [(start + first + row * columns, columns) for first, rows, columns, _ in tiles for row in range(rows)]
        assert found == expected
        assert all(min(rows, columns) <= 8 for _, rows, columns, _ in tiles)


def test_the_modelled_flops_are_those_of_whole_matrices():
    model = nn.Sequential(nn.Linear(64, 16, bias=False), nn.Linear(16, 128, bias=False), nn.Linear(128, 1, bias=False))
    blocks = buckets_of(model)
    chunk = whole(blocks)
    with FlopCounterMode(display=False) as counter:
        Tiles(chunk, LONGEST_SIDE, 1).orthogonalise(torch.randn(chunk.numel), CPU)
    modelled = flops_per_element(block.spec for block in blocks) * chunk.numel
    assert modelled == pytest.approx(counter.get_total_flops(), rel=0.02)


@pytest.mark.parametrize("tokens", [2_000, 10_000])
def test_small_batches_get_tiles_that_cost_a_small_share_of_their_passes(tokens):
    blocks = buckets_of(nn.Sequential(nn.Linear(256, 256, bias=False), nn.Linear(256, 1, bias=False)))
    chunk = whole(blocks)
    with FlopCounterMode(display=False) as counter:
        Tiles(chunk, longest_side(6 * tokens), 1).orthogonalise(torch.randn(chunk.numel), CPU)
    assert 0.5 < counter.get_total_flops() / (FLOPS_SHARE * 6 * tokens * chunk.numel) <= 1


def test_an_owners_steps_do_not_wait_for_its_outer_step():
    def seconds(momentum):
        options = adaptive.Options(period=4, momentum=momentum)
        setting = Setting(mixing=adaptive.strategy, options=options, cluster=fast)
        simulation = time_only(setting, n=3, steps=12, model=model)
        spans = simulation.traces["p0000"].spans
        passes = [span for span in spans if span.lane == "compute"]
        return passes[-1].stop, max(span.stop - span.start for span in spans if span.lane == "serve")

    model = nn.Linear(192, 192, bias=False)
    fast = {"latency": 1e-6, "bandwidth": 1e12, "memory_bandwidth": 1e12}
    plain_s, _ = seconds(momentum=0.0)
    orthogonalised_s, outer_s = seconds(momentum=0.5)
    assert outer_s > plain_s / 12  # longer than a pass
    assert orthogonalised_s == pytest.approx(plain_s, rel=0.01)
