"""The learned policy: a DAG encoder, and self-attention over the coflows that can be scheduled next.

The encoder visits the graph from its end. A node's embedding is a GRU step on its features and on an attention-weighted
mean of its successors' embeddings. The policy then picks one coflow at a time among those whose ancestors it has
picked. Its size does not depend on the graph's. `benchmarks/claims/learn.py coflow` trains the weights by policy
gradient.

Source: Wang and Shen, "A Scalable Deep Reinforcement Learning Model for Online Scheduling Coflows of Multi-Stage Jobs
for High Performance Computing", 2021.
"""

from __future__ import annotations

import math
from functools import cache
from pathlib import Path

import torch
from safetensors.torch import load_file
from torch import Generator, Tensor, nn

from shoal.systems.coflow.graph import Graph

WEIGHTS = Path(__file__).with_name("policy.safetensors")
FEATURES, WIDTH = 6, 12


def features(graph: Graph) -> Tensor:
    """[nodes, FEATURES]: times in units of the graph's lower bound, so that its scale does not matter."""
    rows = []
    for node, earliest, remaining in zip(graph.nodes, graph.earliest_s, graph.remaining_s, strict=True):
        busiest = max((graph.port_s[port] for port, _ in node.loads), default=0.0)
        total = sum(seconds for _, seconds in node.loads) / len(graph.port_s)
        rows.append([4 * node.bottleneck_s, 4 * total, 4 * node.delay_s, earliest, remaining, busiest])
    return (torch.tensor(rows, dtype=torch.float64) / graph.lower_bound_s).float()


class Frontier:
    """`ready` holds the coflows that have not been picked, but whose ancestors among the coflows all have."""

    def __init__(self, graph: Graph) -> None:
        self._graph, self._waits = graph, [len(node.after) for node in graph.nodes]
        self.ready: set[int] = set()
        self._reach([k for k, count in enumerate(self._waits) if not count])

    def pick(self, k: int) -> None:
        self.ready.remove(k)
        self._reach(self._released_by(k))

    def _reach(self, nodes: list[int]) -> None:
        while nodes:
            if self._graph.nodes[k := nodes.pop()].loads:
                self.ready.add(k)
            else:
                nodes += self._released_by(k)

    def _released_by(self, k: int) -> list[int]:
        for later in self._graph.successors[k]:
            self._waits[later] -= 1
        return [later for later in self._graph.successors[k] if not self._waits[later]]


class Policy(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.cell, self.relevance = nn.GRUCell(FEATURES, WIDTH), nn.Linear(WIDTH, 1, bias=False)
        self.attention = nn.Linear(WIDTH + FEATURES, 3 * WIDTH)
        self.score = nn.Sequential(nn.Linear(2 * WIDTH + FEATURES, WIDTH), nn.Tanh(), nn.Linear(WIDTH, 1))

    def embed(self, graph: Graph) -> Tensor:
        """[nodes, WIDTH + FEATURES]. Nodes at the same distance from the end are encoded together."""
        inputs, successors = features(graph), graph.successors
        heights, levels = [0] * len(inputs), dict[int, list[int]]()
        for k in reversed(range(len(inputs))):
            heights[k] = max((heights[later] + 1 for later in successors[k]), default=0)
            levels.setdefault(heights[k], []).append(k)
        states = inputs.new_zeros(len(inputs), WIDTH)
        for height, level in sorted(levels.items()):
            below = states[level]
            if height:
                widest = max(len(successors[k]) for k in level)
                index = torch.tensor([successors[k] + [-1] * (widest - len(successors[k])) for k in level])
                weights = self.relevance(states[index]).masked_fill(index[..., None] < 0, -math.inf).softmax(1)
                below = (weights * states[index]).sum(1)
            states[level] = self.cell(inputs[level], below)
        return torch.cat([states, inputs], 1)

    def scores(self, embeddings: Tensor, ready: Tensor) -> Tensor:
        """[orders, n] logits of the coflows with these [n, ·] `embeddings`; -inf where they are not `ready`."""
        query, key, value = self.attention(embeddings).chunk(3, -1)
        affinity = torch.where(ready[:, None], query @ key.T / math.sqrt(WIDTH), -math.inf)
        inputs = torch.cat([embeddings.expand(len(ready), -1, -1), affinity.softmax(-1) @ value], -1)
        return torch.where(ready, 4 * self.score(inputs)[..., 0], -math.inf)

    def forward(
        self, graph: Graph, count: int = 1, generator: Generator | None = None
    ) -> tuple[list[list[int]], Tensor]:
        """`count` orders and their log-probabilities: drawn with `generator`, or else greedy."""
        embeddings, frontiers = self.embed(graph), [Frontier(graph) for _ in range(count)]
        orders, log_probability = [list[int]() for _ in frontiers], embeddings.new_zeros(count)
        for _ in graph.coflows:
            columns = sorted({k for frontier in frontiers for k in frontier.ready})
            ready = torch.tensor([[k in frontier.ready for k in columns] for frontier in frontiers])
            logs = self.scores(embeddings[columns], ready).log_softmax(1)
            drawn = (
                logs.argmax(1, keepdim=True) if generator is None else logs.exp().multinomial(1, generator=generator)
            )
            log_probability = log_probability + logs.gather(1, drawn)[:, 0]
            for order, frontier, (column,) in zip(orders, frontiers, drawn.tolist(), strict=True):
                order.append(columns[column])
                frontier.pick(columns[column])
        return orders, log_probability


@cache
def trained() -> Policy:
    with torch.device("meta"):  # initialising would draw from the global generator
        policy = Policy()
    policy.load_state_dict(load_file(WEIGHTS), assign=True)
    return policy.requires_grad_(False)


def learned(graph: Graph) -> list[int]:
    """The trained policy's greedy order."""
    return trained()(graph)[0][0]
