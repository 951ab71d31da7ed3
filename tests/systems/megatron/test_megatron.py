"""Equal degrees everywhere, by the paper's rules and formulas."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import product

import pytest
import torch
from torch import Tensor, nn

from planners.graphs import chain, transformer, with_regions
from shoal import cluster
from shoal.cluster import Cluster
from shoal.core.graph import OpGraph
from shoal.core.graph.operators.capture import capture
from shoal.errors import UserError
from shoal.planners import Draft, Estimator, Problem, Stage
from shoal.schedule import replay
from shoal.systems.megatron.megatron import Options, megatron, repeated
from shoal.utils import registry

pytestmark = pytest.mark.system


def boxes(*sizes: int, between: str = "1 Gbps", memory: str = "24 GiB", speed: str = "10 TFLOP/s") -> Cluster:
    """Hosts with so many equal cards."""
    hosts = "".join(f'[[host]]\nname = "box{n}"\n' for n in range(len(sizes)))
    cards = "".join(
        f'[[device]]\nname = "card{n}"\nhost = "box{n}"\ncount = {size}\nkind = "cuda"\nspeed = "{speed}"\n'
        f'memory = "{memory}"\n'
        for n, size in enumerate(sizes)
    )
    within = f'[defaults.within_island]\nlatency = "0.1 ms"\nbandwidth = "{between}"\n'
    return cluster.parse(within + hosts + cards)


def model(blocks: int = 8, heads: int = 8) -> OpGraph:
    graph = transformer(blocks, width=1024, vocab=8192, positions=512)
    return with_regions(graph, dict.fromkeys(range(1, 2 * blocks + 1), heads))


def planned(graph: OpGraph, where: Cluster, *, batch: int = 32, **options: int) -> Draft:
    problem = Problem(graph=graph, cluster=where, batch=batch, micro=2)
    return megatron(problem, Options(**options), Estimator(problem))


def degrees(draft: Draft) -> tuple[int, int, int]:
    """Tensor, pipeline and data parallel."""
    ((size, depth),) = {(len(stage.devices), len(stages)) for _, stages in draft.routes for stage in stages}
    return size, depth, len(draft.routes)


@pytest.mark.quick_cases("10 Mbps")
@pytest.mark.parametrize("between", ["10 Mbps", "1 Gbps", "100 Gbps"])
def test_the_best_of_all_equal_degrees(between: str) -> None:
    """Against every plan of its kind, written down anew."""
    graph, where = model(), boxes(4, 4, between=between)
    estimator = Estimator(Problem(graph=graph, cluster=where, batch=32, micro=2))
    cards = [f"card{n}-{k}" for n, k in product(range(2), range(4))]
    scores = {}
    for size, depth in [(t, p) for t in (1, 2, 4) for p in (1, 2, 4, 8) if t * p <= 8]:
        ranks = [cards[k : k + size] for k in range(0, 8, size)]
        width, each = 8 // (size * depth), 16 // depth
        cuts = [0, *(1 + each * n for n in range(1, depth)), 18]
        routes = tuple(
            (
                32 // width,
                tuple(
                    Stage(team[0], tuple(range(a, z)), tuple(team[1:]))
                    for team, a, z in zip(ranks[n * depth : (n + 1) * depth], cuts, cuts[1:], strict=False)
                ),
            )
            for n in range(width)
        )
        scores[size, depth, width] = estimator(Draft(routes=routes, micro=2)).step_s
    found = planned(graph, where)
    assert estimator(found).step_s <= min(scores.values()) * (1 + 1e-9)
    assert scores[degrees(found)] == min(scores.values())


def test_teams_stay_within_a_host_and_divide_the_heads() -> None:
    for heads, sizes in ((8, {1, 2, 4}), (12, {1, 2, 3, 4, 6}), (7, {1})):
        for size in range(1, 7):
            if size in sizes:
                draft = planned(model(heads=heads), boxes(6, 6), tensor=size)
                hosts = [{name[:5] for name in stage.devices} for _, stages in draft.routes for stage in stages]
                assert degrees(draft)[0] == size and all(len(host) == 1 for host in hosts)
            else:
                with pytest.raises(UserError, match=r"cannot be divided with these degrees.*tensor"):
                    planned(model(heads=heads), boxes(6, 6), tensor=size)


def test_the_slowest_are_left_over() -> None:
    draft = planned(model(), boxes(3, 4), tensor=2, pipeline=1)
    assert degrees(draft) == (2, 1, 3)
    assert "card0-2" not in {name for _, stages in draft.routes for stage in stages for name in stage.devices}


def test_stages_have_equally_many_blocks() -> None:
    graph = chain([1.0, 1.0, *[5.0] * 8, 2.0, 3.0], parameters=[5, 0, *[9] * 8, 1, 5])
    assert repeated(graph) == (2, 10)
    draft = planned(graph, boxes(1, 1, 1, 1), pipeline=4)
    assert [len(stage.layers) for stage in draft.routes[0][1]] == [4, 2, 2, 4]


@pytest.mark.parametrize(("p", "m"), [(2, 4), (4, 8), (8, 8), (4, 32)])
@pytest.mark.parametrize("v", [1, 2, 4])
def test_the_bubble_is_the_papers(p: int, m: int, v: int) -> None:
    """(p - 1) / m of what computing takes, and a v-th of that with v stages a device."""
    devices = [f"d{k}" for k in range(p)] * v
    orders = registry.strategy("schedule", "interleaved" if v > 1 else "1f1b")(devices, m)
    made = replay(orders, devices, m, seconds=lambda action: 1.0 if action.kind == "F" else 2.0)
    busy = 3.0 * m * v
    assert (made.makespan - busy) / busy == pytest.approx((p - 1) / m / v)


@pytest.mark.slow
def test_parameters_and_flops_of_gpt_2_are_the_papers() -> None:
    """Per sample. What a pass over the blocks made anew costs is in the paper's 96; torch's attention also makes its
    scores anew on the way back, with or without that."""
    transformers = pytest.importorskip("transformers")
    depth, h, vocab, s = 3, 32, 100, 16
    sizes = {"n_layer": depth, "n_embd": h, "n_head": 4, "vocab_size": vocab, "n_positions": s}
    net = transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes, bos_token_id=None, eos_token_id=None))

    def loss(model: nn.Module, batch: Sequence[Tensor]) -> tuple[Tensor, Tensor]:
        said, targets = model(input_ids=batch[0]).logits[:, :-1], batch[0][:, 1:]
        summed = nn.functional.cross_entropy(said.reshape(-1, vocab), targets.reshape(-1), reduction="sum")
        return summed, targets.ge(0).sum()

    graph = capture(net, loss, (torch.randint(0, vocab, (3, s)),)).graph
    numel = sum(layer.trainable_numel for layer in graph.layers)
    assert numel == round(12 * depth * h**2 * (1 + 13 / (12 * h) + (vocab + s) / (12 * depth * h))) + 2 * h  # last norm
    forward, backward = (
        sum(getattr(layer, f"{way}_flops") for layer in graph.layers) for way in ("forward", "backward")
    )
    anew = sum(layer.forward_flops for layer in graph.layers if ".h." in layer.name)
    scores = 2 * depth * s**2 * h
    papers = 96 * s * depth * h**2 * (1 + s / (6 * h) + vocab / (16 * depth * h))
    assert forward + backward - scores + anew == pytest.approx(papers, rel=1e-12)
    first, last = repeated(graph)
    assert [layer.name for layer in graph.layers[first:last]] == [f"transformer.h.{k}" for k in range(depth)]


@pytest.mark.parametrize(("between", "turns"), [("100 Gbps", 2), ("10 Mbps", 1)])
def test_stages_are_interleaved_where_the_links_carry_the_traffic(between: str, turns: int) -> None:
    problem = Problem(graph=model(), cluster=boxes(1, 1, between=between), batch=4, micro=2, schedule="interleaved")
    ((_, stages),) = megatron(problem, Options(pipeline=2), Estimator(problem)).routes
    assert [stage.device for stage in stages] == list(problem.cluster.peers) * turns
