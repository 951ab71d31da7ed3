"""Trains the small networks that come with Shoal, and writes their weights into the package.

python benchmarks/claims/learn.py tag       the prior of TAG's search; about five minutes on two cores
python benchmarks/claims/learn.py coflow    the policy that orders transfers; about a minute
"""

from __future__ import annotations

import argparse
import math
from random import Random
from statistics import fmean

import numpy as np
import torch
from problems import problem, single_job
from rows import at_once
from safetensors.torch import save_file
from scipy.special import softmax

from shoal.systems.coflow import learned
from shoal.systems.tag import prior
from shoal.systems.tag.prior import SearchGraph
from shoal.systems.tag.tag import Options, Tree

PROBLEMS = range(1000, 1240)
VALIDATION_SHARE = 0.15
HIDDEN = 16
EPOCHS = 30
LESSONS_PER_UPDATE = 16
TEMPERATURE = 0.05
"""An action that is slower by this share is e times less likely."""
UPDATES = 1200
ORDERS = 12
Lesson = tuple[SearchGraph, np.ndarray]


def weight_shapes(graph: SearchGraph, hidden: int) -> dict[str, tuple[int, ...]]:
    """The shapes of the weights that `_tag_prior.logits` takes."""
    inputs = {name: (getattr(graph, name).shape[1], hidden) for name in ("groups", "machines", "actions")}
    square = ("own_group", "chain", "placed_on", "own_machine", "links", "holds", "members", "next")
    return {**inputs, **dict.fromkeys(square, (hidden, hidden)), "out": (hidden,), "direct": (graph.actions.shape[1],)}


def lessons(seed: int) -> list[Lesson]:
    """The states along the greedy way down a problem's tree, each with the probabilities that its actions deserve."""
    tree = Tree(problem(seed), Options())
    decided: tuple[int, ...] = ()
    found = []
    for _ in tree.groups:
        costs = [tree.pooling.cost(tree.pooled((*decided, n))) for n in range(len(tree.actions))]
        logs = np.array([math.log(step_s) + 10.0 * bool(lacking) for lacking, step_s in costs])
        found.append((tree.graph(decided), softmax(-logs / TEMPERATURE)))
        decided = (*decided, int(logs.argmin()))
    return found


def tag() -> None:
    """Cross entropy; the weights that are best on the validation problems are kept."""
    taught = [
        [(SearchGraph(*map(torch.tensor, graph)), torch.tensor(wanted)) for graph, wanted in own]
        for own in at_once(lessons, PROBLEMS)
    ]
    held_out = round(VALIDATION_SHARE * len(taught))
    validation = [lesson for own in taught[:held_out] for lesson in own]
    training = [lesson for own in taught[held_out:] for lesson in own]
    shapes = weight_shapes(training[0][0], HIDDEN)
    weights = {name: torch.randn(shape, dtype=torch.float64) / (2 * shape[0] ** 0.5) for name, shape in shapes.items()}
    optimizer = torch.optim.AdamW([weight.requires_grad_() for weight in weights.values()], lr=1e-2, weight_decay=0.05)

    def loss(some: list[tuple[SearchGraph, torch.Tensor]]) -> torch.Tensor:
        terms = [wanted @ prior.logits(graph, weights).log_softmax(0) for graph, wanted in some]
        return -torch.stack(terms).mean()

    lowest = math.inf
    print(f"uniform: {fmean(math.log(len(wanted)) for _, wanted in validation):.3f}")
    for epoch in range(EPOCHS):
        Random(epoch).shuffle(training)
        optimizer.param_groups[0]["lr"] = 1e-2 * (1 - epoch / EPOCHS)
        for first in range(0, len(training), LESSONS_PER_UPDATE):
            optimizer.zero_grad()
            loss(training[first : first + LESSONS_PER_UPDATE]).backward()
            optimizer.step()
        found = float(loss(validation).detach())
        print(f"epoch {epoch + 1}: {found:.3f}", flush=True)
        if found < lowest:
            lowest = found
            save_file({name: weight.detach().float() for name, weight in weights.items()}, prior.WEIGHTS)


def coflow() -> None:
    """REINFORCE on the completion time. The baseline is the mean over the orders that were drawn for the same graph.

    A training step is a single job. A policy that also learns from arriving jobs is about 4 % slower on single ones.
    """
    policy = learned.Policy()
    generator = torch.Generator().manual_seed(0)
    optimizer = torch.optim.Adam(policy.parameters(), lr=5e-3)
    schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.05, UPDATES)
    ratios = []
    for update in range(UPDATES):
        case = single_job(update)
        orders, log_probability = policy(case.graph, ORDERS, generator)
        cost = torch.tensor([case.completion_s(order) for order in orders]) / case.graph.lower_bound_s
        optimizer.zero_grad()
        ((cost - cost.mean()) * log_probability).mean().backward()
        optimizer.step()
        schedule.step()
        ratios.append(float(cost.mean()))
        if (update + 1) % 200 == 0:
            print(f"update {update + 1}: {fmean(ratios[-200:]):.3f} × the makespan's lower bound", flush=True)
    save_file(policy.state_dict(), learned.WEIGHTS)


if __name__ == "__main__":
    networks = {"tag": tag, "coflow": coflow}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("network", choices=networks)
    torch.set_num_threads(1)
    torch.manual_seed(0)
    networks[parser.parse_args().network]()
