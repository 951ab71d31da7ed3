"""Eight simulated scripts with AdamW train a small language model, with the group rule and without it.

Without it, there is no outer step, and each script takes twice its rate. With the settings below and seeds 0 to 2, the
held-out losses are 2.168, 2.240 and 2.162 with the rule, and 2.287, 2.354 and 2.296 without it.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from dataclasses import replace
from functools import cache, partial
from pathlib import Path

import pytest
import torch
from torch import Tensor, nn

from shared_scripts.groups import Group, Setting, simulate
from shared_scripts.stand_in import Pace
from shoal.api.sharing.weights import TrainableWeights
from shoal.mixing.deltas.streaming import StreamedDeltas

pytestmark = pytest.mark.system

MEMBERS = "abcdefgh"
STEPS = 192
BATCH = 64
PERIOD = 4
RATE = 0.01
"""A third of one script's best rate. At that best rate, the two groups end within 1 % of each other."""
CONTEXT = 4
HELD_OUT = range(STEPS * BATCH, STEPS * BATCH + 4096)


@cache
def windows(seed: int) -> Tensor:
    """Of a source file of the standard library, in a random order."""
    text = torch.tensor([*" ".join(Path(argparse.__file__).read_text().split()).encode()]).clamp(max=127)
    every = text.unfold(0, CONTEXT + 1, 1)
    return every[torch.randperm(len(every), generator=torch.Generator().manual_seed(seed))]


class NextByte:
    """A script's model, its optimizer and its linear schedule."""

    is_adaptive = True

    def __init__(self, seed: int, rate: float = RATE) -> None:
        self._windows = windows(seed)
        self._rate = rate
        with torch.random.fork_rng():
            torch.manual_seed(seed)
            layers = nn.Linear(16 * CONTEXT, 96), nn.GELU(), nn.Linear(96, 128)
            self.model = nn.Sequential(nn.Embedding(128, 16), nn.Flatten(), *layers)
        self._optimizer = torch.optim.AdamW(self.model.parameters(), fused=True)

    def loss(self, positions: Sequence[int]) -> Tensor:
        rows = self._windows[[*positions]]
        return nn.functional.cross_entropy(self.model(rows[:, :-1]), rows[:, -1])

    def train(self, step: int, positions: Sequence[int], lr_factor: float, decay_factor: float) -> None:
        (group,) = self._optimizer.param_groups
        group["lr"] = lr_factor * self._rate * (1 - step / STEPS)
        group["weight_decay"] = decay_factor * 0.01
        self.loss(positions).backward()
        self._optimizer.step()
        self._optimizer.zero_grad()


def setting_of(seed: int, members: str, *overrides: str) -> Setting:
    return Setting(
        learner=partial(NextByte, seed),
        steps=STEPS,
        batch=BATCH,
        paces=dict.fromkeys(members, Pace(row_s=0.1)),
        founders=[*members],
        overrides=[f'mixing={{name="adaptive", period={PERIOD}}}', *overrides],
    )


def trained(root: Path, seed: int, *overrides: str) -> Group:
    group = simulate(setting_of(seed, MEMBERS, *overrides), root).raise_errors()
    assert all(len(group.taken(member)) == STEPS for member in MEMBERS)
    return group


def held_out_loss(group: Group, seed: int) -> float:
    learner = NextByte(seed)
    TrainableWeights(learner.model).load(group.results["a"])
    return learner.loss(HELD_OUT).item()


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (1, 2))])
def test_eight_scripts_reach_a_lower_loss_with_the_group_rule(tmp_path: Path, seed: int) -> None:
    ruled = trained(tmp_path / "ruled", seed)
    unruled = trained(tmp_path / "unruled", seed, "model.args.is_adaptive=false")
    assert all(choice["mixing"]["momentum"] > 0.5 for choice in ruled.choices)
    assert not any("momentum" in choice["mixing"] for choice in unruled.choices)
    assert all(each.order.lr_factor < 2 and each.order.decay_factor < 1 for each in ruled.taken("a"))
    assert held_out_loss(ruled, seed) < held_out_loss(unruled, seed)


def test_copying_only_the_pieces_gives_the_weights_of_copying_all(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    setting = replace(setting_of(0, "abc"), steps=24)
    pieces = simulate(setting, tmp_path / "pieces").raise_errors()
    for method in ("due", "take_shifted"):
        monkeypatch.setattr(StreamedDeltas, method, lambda self, *_: [slice(0, self._numel)])
    whole = simulate(setting, tmp_path / "whole").raise_errors()
    assert pieces.choices[-1]["mixing"]["momentum"]
    few, many = (sum(step.copied for step in group.taken("a")[-4:]) for group in (pieces, whole))
    assert few < many / 3
    start = nn.utils.parameters_to_vector(NextByte(0).model.parameters()).detach()
    results = [group.results["a"][: len(start)] for group in (pieces, whole)]
    assert torch.dist(*results) < 0.02 * torch.dist(results[0], start)
