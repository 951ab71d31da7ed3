"""The model of coflows respects ports and dependencies, and the policies rank as they say."""

from __future__ import annotations

import statistics
from dataclasses import replace
from random import Random

import pytest
import torch

from shoal.systems.coflow.graph import Graph, Node, speeds, timeline
from shoal.systems.coflow.learned import FEATURES, WEIGHTS, WIDTH, trained
from shoal.systems.coflow.policies import POLICIES, order


def random_graph(seed: int, size: int = 14) -> Graph:
    """Not the distribution that the policy was trained on."""
    rng, nodes = Random(seed), list[Node]()
    for k in range(size):
        loads = tuple((port, rng.uniform(0.1, 2.0)) for port in rng.sample(range(5), rng.choice([0, 1, 2, 2])))
        nodes.append(
            Node(tuple(rng.sample(range(k), min(k, rng.randint(0, 2)))), loads, 0 if loads else rng.random() * 4)
        )
    return Graph(tuple(nodes))


def test_each_heuristic_on_a_graph_solved_by_hand() -> None:
    """Three coflows share a port; a computation of 10 s follows the largest."""
    graph = Graph((*(Node(loads=(("port", seconds),)) for seconds in (2.0, 1.0, 3.0)), Node((2,), delay_s=10.0)))
    solved = {"fifo": ((0, 1, 2), 16.0), "smallest-bottleneck": ((1, 0, 2), 16.0), "critical-path": ((2, 0, 1), 13.0)}
    for policy, (expected, seconds) in solved.items():
        assert order(graph, policy) == expected and max(timeline(graph, expected).ends_s) == seconds


def test_a_coflow_is_preempted_and_others_use_what_it_leaves() -> None:
    late, long, beside = Node((0,), (("a", 2.0), ("b", 1.0))), Node(loads=(("a", 4.0),)), Node(loads=(("b", 3.0),))
    assert timeline(Graph((Node(delay_s=1.0), late, long, beside)), [1, 2, 3]).ends_s == [1.0, 3.0, 6.0, 4.0]


@pytest.mark.parametrize("policy", POLICIES)
def test_ports_and_dependencies_are_respected(policy: str) -> None:
    for graph in map(random_graph, range(5)):
        ranked = order(graph, policy)
        assert sorted(ranked) == graph.coflows
        found, nodes = timeline(graph, ranked), [graph.nodes[k] for k in ranked]
        assert max(found.ends_s) >= graph.lower_bound_s - 1e-9
        for k, node in enumerate(graph.nodes):
            assert found.starts_s[k] == max((found.ends_s[before] for before in node.after), default=0.0)
            assert found.ends_s[k] - found.starts_s[k] >= node.bottleneck_s + node.delay_s - 1e-9
        for port in range(5):
            used = (speed * dict(node.loads).get(port, 0.0) for node, speed in zip(nodes, speeds(nodes), strict=True))
            assert sum(used) <= 1 + 1e-9


def test_the_policy_is_small_and_ignores_numbering_and_scale() -> None:
    assert WEIGHTS.stat().st_size < 10_000
    embeddings = torch.randn(5, WIDTH + FEATURES, generator=torch.Generator().manual_seed(0))
    ready, shuffle, policy = torch.tensor([[True, True, False, True, True]]), [3, 0, 4, 2, 1], trained()
    scores = policy.scores(embeddings, ready)
    torch.testing.assert_close(policy.scores(embeddings[shuffle], ready[:, shuffle]), scores[:, shuffle])
    torch.testing.assert_close(policy.scores(embeddings[ready[0]], ready[ready][None]), scores[ready][None])
    graph = random_graph(0, 40)
    slower = (replace(n, loads=tuple((p, 64 * s) for p, s in n.loads), delay_s=64 * n.delay_s) for n in graph.nodes)
    assert order(Graph(tuple(slower)), "learned") == order(graph, "learned")


@pytest.mark.system
def test_the_learned_policy_beats_fifo_on_unseen_graphs() -> None:
    graphs = [random_graph(seed, 24) for seed in range(40)]
    assert (
        statistics.mean(max(timeline(g, order(g, "learned")).ends_s) / max(timeline(g).ends_s) for g in graphs) < 0.98
    )
