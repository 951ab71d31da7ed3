"""An island of processes is one worker, whatever torch does inside."""

from __future__ import annotations

import pytest
import torch

from wrapper import island_loops
from wrapper.loops import Loops
from wrapper.runners import apart

pytestmark = pytest.mark.system

SHAPES = [(2, 1, "ring"), (4, 2, "one-peer-exponential"), pytest.param(6, 2, "ring", marks=pytest.mark.slow)]


@pytest.mark.each_value_once
@pytest.mark.parametrize(("size", "inside", "topology"), SHAPES)
@pytest.mark.parametrize("kind", ["ddp", "fsdp"])
def test_an_island_is_a_worker_with_its_members_mean_gradient(
    loops: Loops, kind: str, size: int, inside: int, topology: str
) -> None:
    expected = island_loops.reference(size, inside, topology)
    found = loops.run(size, island_loops.islands, size, inside, kind, topology)
    assert not [ending for ending in found if isinstance(ending, Exception)], found
    trained = [name for name, p in island_loops.build()[0].named_parameters() if p.requires_grad]
    distance = apart(expected[-1], trained)
    for rank, (after, mean, measured, _) in enumerate(found):
        assert measured == pytest.approx(distance, rel=1e-9)
        mine = found[rank - rank % inside]
        for t, (values, theirs) in enumerate(zip(after, mine[0], strict=True)):
            for name, value in values.items():
                assert torch.equal(value, theirs[name]), (t, rank, name)  # of one island, to the bit
                torch.testing.assert_close(value, expected[t][rank // inside][name], rtol=0, atol=1e-13)
        for name, value in mean.items():
            middle = torch.stack([island[name] for island in expected[-1]]).mean(0)
            torch.testing.assert_close(value, middle, rtol=0, atol=1e-13)


@pytest.mark.each_value_once
@pytest.mark.parametrize("kind", ["ddp", "fsdp"])
@pytest.mark.parametrize(
    ("mixing", "topology"),
    [
        (("gossip", {"order": "adapt-then-combine"}), "ring"),
        (("choco", {"gamma": 0.5}), "ring"),
        (("dcd", {}), "ring"),
        (("deep-squeeze", {"eta": 0.5}), "ring"),
        (("local-sgd", {"period": 2}), None),
        (("diloco", {"period": 2}), None),
        (("dposg", {}), "ring"),
        (("stochastic-gradient-push", {}), "ring"),
    ],
)
def test_other_mixings_take_an_island_for_a_worker(
    loops: Loops, kind: str, mixing: island_loops.Mixing, topology: str | None
) -> None:
    expected = loops.run(2, island_loops.alone, 4, 2, topology, mixing)
    found = loops.run(4, island_loops.islands, 4, 2, kind, topology, 0, mixing)
    for endings in (expected, found):
        assert not [ending for ending in endings if isinstance(ending, Exception)], endings
    for rank, (after, mean, *_) in enumerate(found):
        mine, middle = expected[rank // 2]
        for t, (values, theirs) in enumerate(zip([*after, mean], [*mine, middle], strict=True)):
            for name, value in values.items():
                if t < len(after):
                    assert torch.equal(value, found[rank - rank % 2][0][t][name]), (t, rank, name)
                torch.testing.assert_close(value, theirs[name], rtol=0, atol=1e-12)


def test_replicas_of_an_island_share_the_blocks_among_themselves(loops: Loops) -> None:
    (*_, one), (*_, other), *_ = loops.run(4, island_loops.islands, 4, 2, "ddp", "ring")
    assert one and other and sorted([*one, *other]) == list(range(len(one) + len(other)))


@pytest.mark.parametrize("kind", ["ddp", "fsdp"])
def test_resuming_gives_the_same_bits(loops: Loops, kind: str) -> None:
    whole, cut = (loops.run(4, island_loops.islands, 4, 2, kind, "one-peer-exponential", at) for at in (0, 2))
    for (a, mean_a, *_), (b, mean_b, *_) in zip(whole, cut, strict=True):
        for x, y in zip([*a, mean_a], [*b, mean_b], strict=True):
            assert all(torch.equal(x[name], y[name]) for name in x)


@pytest.mark.parametrize(
    ("case", "words"),
    [
        ("plain model", "2-D device mesh needs a wrapped or sharded model"),
        ("one dimension", "already wrapped in DistributedDataParallel"),
        ("sharded, no mesh", "already sharded by fully_shard"),
        ("other ranks", "DistributedDataParallel spans ranks"),
        ("gradients", "this algorithm averages gradients"),
        ("asynchronous", "at different times"),
        ("partly sharded", "is not sharded, others are"),
        ("mean model", "mean_state_dict()"),
    ],
)
def test_mistakes_are_named(loops: Loops, case: str, words: str) -> None:
    for told in loops.run(2, island_loops.said, case):
        assert words in told, told
