"""The learned policy: a DAG encoder, and self-attention over the coflows that can be scheduled next.

The encoder visits the graph from its end. A node's embedding is a GRU step on its features and on an attention-weighted
mean of its successors' embeddings. The policy then picks one coflow at a time among those whose ancestors it has
picked. Its size does not depend on the graph's. `benchmarks/claims/coflow.py --learn` trains the weights by policy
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

from shoal.core.coflows.graph import Graph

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


def prerequisites(graph: Graph) -> Tensor:
    """[coflows, coflows]: whether the column's coflow waits for the row's, directly or through computations only."""
    place = {k: n for n, k in enumerate(graph.coflows)}
    found, nearest = torch.zeros(len(place), len(place), dtype=torch.bool), list[set[int]]()
    for k, node in enumerate(graph.nodes):
        above = set[int]().union(*(nearest[before] for before in node.after))
        if k in place:
            found[sorted(above), place[k]] = True
        nearest.append({place[k]} if k in place else above)
    return found


class Policy(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.cell, self.relevance = nn.GRUCell(FEATURES, WIDTH), nn.Linear(WIDTH, 1, bias=False)
        self.attention = nn.Linear(WIDTH + FEATURES, 3 * WIDTH)
        self.score = nn.Sequential(nn.Linear(2 * WIDTH + FEATURES, WIDTH), nn.Tanh(), nn.Linear(WIDTH, 1))

    def embed(self, graph: Graph) -> Tensor:
        """[coflows, WIDTH + FEATURES]. Nodes at the same distance from the end are encoded together."""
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
            states = states.index_copy(0, torch.tensor(level), self.cell(inputs[level], below))
        return torch.cat([states, inputs], 1)[graph.coflows]

    def scores(self, embeddings: Tensor, ready: Tensor) -> Tensor:
        """[orders, n] logits of the coflows with these [n, ·] `embeddings`; -inf where they are not `ready`."""
        query, key, value = self.attention(embeddings).chunk(3, -1)
        affinity = torch.where(ready[:, None], query @ key.T / math.sqrt(WIDTH), -math.inf)
        inputs = torch.cat([embeddings.expand(len(ready), -1, -1), affinity.softmax(-1) @ value], -1)
        return torch.where(ready, 4 * self.score(inputs)[..., 0], -math.inf)

    def forward(self, graph: Graph, count: int = 1, generator: Generator | None = None) -> tuple[Tensor, Tensor]:
        """`count` orders [count, coflows] and their log-probabilities: drawn with `generator`, or else greedy."""
        embeddings, blocks = self.embed(graph), prerequisites(graph)
        waits, rows = blocks.sum(0).repeat(count, 1), torch.arange(count)
        picks, log_probability = [], embeddings.new_zeros(count)
        for _ in graph.coflows:
            columns = (waits == 0).any(0).nonzero()[:, 0]
            logs = self.scores(embeddings[columns], waits[:, columns] == 0).log_softmax(1)
            drawn = logs.argmax(1) if generator is None else logs.exp().multinomial(1, generator=generator)[:, 0]
            log_probability = log_probability + logs[rows, drawn]
            picks.append(columns[drawn])
            waits -= blocks[picks[-1]].long()
            waits[rows, picks[-1]] = -1
        return torch.tensor(graph.coflows)[torch.stack(picks, 1)], log_probability


@cache
def trained() -> Policy:
    with torch.device("meta"):  # initialising would draw from the global generator
        policy = Policy()
    policy.load_state_dict(load_file(WEIGHTS), assign=True)
    return policy.requires_grad_(False)


def learned(graph: Graph) -> list[int]:
    """The trained policy's greedy order."""
    return trained()(graph)[0][0].tolist()
