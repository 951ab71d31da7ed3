"""TAG and ASA: what a strategy for each layer is worth, and a learned prior for the tree search.

    python benchmarks/claims/tag.py          # VGG-16 under several planners, in virtual time: two minutes
    python benchmarks/claims/tag.py prior    # learns it, and compares it with the uniform one: five minutes

The prior is learned on 150 random problems, from the values of all actions along the greedy way down, and is tried on
60 others: by how much the best draft so far is slower than the best that either search finds.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Iterator
from functools import partial
from statistics import geometric_mean

import numpy as np
from fpdeep import JOBS
from problems import problem
from scipy.optimize import minimize
from scipy.special import log_softmax, softmax

from shoal import cluster as clusters
from shoal import job as jobs
from shoal.analysis.predict.planners import predicted
from shoal.planners._collectives import per_byte_s
from shoal.planners.tag import PLAYOUTS, Decided, Options, Tree, explore

LEARNED, HELD_OUT = range(1000, 1150), range(2000, 2060)
CLUSTER = """
defaults.within_host = {{ latency = "0.01 ms", bandwidth = "100 Gbps" }}
defaults.within_island = {{ latency = "0.1 ms", bandwidth = "{}" }}
device = [
  {{ name = "box", per_host = 2, speed = "200 GFLOP/s", memory = "16 GB", memory_bandwidth = "200 GB/s" }},
  {{ name = "pc", count = 4, speed = "100 GFLOP/s", memory = "16 GB", memory_bandwidth = "200 GB/s" }},
]
"""
LINKS = "300 Mbps", "1 Gbps", "10 Gbps"
PLANS = (
    '"data-parallel"',
    '"megatron"',
    '"op-fence"',
    '"asa"',
    '"tag"',
    '"tag", groups=1',
    '"tag", groups=1, factors=false',
)


def vgg() -> None:
    file, settings = JOBS["VGG-16"]
    print(f"{'':32}" + "".join(f"{link:>12}" for link in LINKS))
    for plan in PLANS:
        job = jobs.load(
            file, [*settings, "batch={size=64, micro=4}", 'mixing={name="all-reduce"}', f"plan={{name={plan}}}"]
        )
        found = [predicted(job, clusters.parse(CLUSTER.format(link))).prediction for link in LINKS]
        print(f"{plan:32}" + "".join(f"{each.step_s:10.3f} s" for each in found if each), flush=True)


def learned(tree: Tree, decided: Decided, weights: np.ndarray) -> np.ndarray:
    """Of each action for the next group; a fifth of it is for all alike."""
    logits = features(tree, decided) @ weights
    odds = np.exp(logits - logits.max())
    return 0.8 * odds / odds.sum() + 0.2 / len(odds)


def features(tree: Tree, decided: Decided) -> np.ndarray:
    """What is known of each action without an estimate, a row each. The first decision is about all layers."""
    search, problem = tree.pooling.search, tree.pooling.problem
    chain, chosen = search.estimator.chain, tree.chosen(decided) if decided else []
    group = tree.groups[len(decided)] if decided else range(chain.count)
    near = [chosen[k] for k in (group[0] - 1, group[-1] + 1) if 0 <= k < len(chosen)]
    flops, state = problem.batch * chain.total(chain.flops, group), chain.kept(group).state
    trained, rows = sum(chain.trained_bytes[k] for k in group), []
    for n, (pool, copied) in enumerate(tree.actions):
        rooms = [search.estimator.memory.room(name) for name in pool]
        computing, agreeing = flops / search.flops(pool), copied * trained * per_byte_s(search.estimator.wires, pool)
        sets = [{*tree.actions[other][0]} for other in near]
        rows.append(
            (
                math.log(computing + agreeing + 1e-12),
                math.log(search.flops(pool)),
                state > (min(rooms) if copied else sum(rooms)),
                copied,
                decided[:1] == (n,),
                near.count(n),
                sum(len(other & {*pool}) / len(pool) for other in sets),
                sum(len(other & {*pool}) / len(other) for other in sets),
            )
        )
    return np.array(rows, dtype=float)


def lessons(tree: Tree) -> Iterator[tuple[np.ndarray, np.ndarray]]:
    """Features of the actions, and how much each should be liked."""
    decided: tuple[int, ...] = ()
    for _ in tree.groups:
        costs = [tree.pooling.cost(tree.pooled((*decided, n))) for n in range(len(tree.actions))]
        logs = np.array([math.log(step_s) + 10.0 * bool(lacking) for lacking, step_s in costs])
        yield features(tree, decided), softmax(-logs / 0.05)
        decided = (*decided, int(logs.argmin()))


def prior() -> None:
    taught = [lesson for seed in LEARNED for lesson in lessons(Tree(problem(seed), Options()))]
    uniform = np.zeros(taught[0][0].shape[1])
    weights = minimize(lambda w: w @ w - sum(liked @ log_softmax(x @ w) for x, liked in taught), uniform).x.round(2)
    print(f"weights of the features: {tuple(weights.tolist())}", flush=True)
    slower: dict[tuple[str, int], list[float]] = {}
    for seed in HELD_OUT:
        tree, steps = Tree(problem(seed), Options()), {}
        for name, own in (("uniform", uniform), ("learned", weights)):
            found = explore(len(tree.groups), partial(learned, tree, weights=own), tree.value, PLAYOUTS)
            costs = (tree.pooling.cost(tree.pooled(each)) for each in found)
            steps[name] = [math.inf if lacking else step_s for lacking, step_s in costs]
        best = min(map(min, steps.values()))
        for name in steps if best < math.inf else ():
            for playouts in (10, 50, PLAYOUTS):  # nothing that fits counts as three times the best
                slower.setdefault((name, playouts), []).append(min(3.0, min(steps[name][:playouts]) / best))
    for (name, playouts), found in slower.items():
        print(f"{name} prior, {playouts:3} playouts: {geometric_mean(found):.3f} x the best, of {len(found)} problems")


if __name__ == "__main__":
    prior() if "prior" in sys.argv else vgg()
