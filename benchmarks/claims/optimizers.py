"""Experiments on algorithms that come with their own optimizer; see claims.toml."""

from __future__ import annotations

from dataclasses import replace
from statistics import fmean

from comparisons import Figures, fashion, loss_ratio, measured, points_lost, seeded, speed_up, step_s, tuned
from rows import LAN

ADAMW = 'name="adamw"'
DAMPED = 'name="adamw", eps=1e-3'
"""Inactive units have no variance at the freeze, with which the baseline diverges at the usual ε."""
ADAM_RATES = (1e-3, 3e-3, 1e-2)
TUNING_STEPS = 300


def promise_to_practice() -> Figures:
    exact = replace(fashion('name="all-reduce"', optimizer=ADAMW, steps=2000, workers=16), islands=4, near=LAN)
    gossip = replace(exact, mixing='name="gossip", topology="alternating-exponential-ring"')
    accumulated = replace(gossip, optimizer='name="accum-adamw", window=4')
    sides = {"all-reduce": replace(exact, workers=1, islands=1), "Adam": gossip, "AccumAdam": accumulated}
    rates = tuned({name: replace(row, steps=TUNING_STEPS) for name, row in sides.items()}, ADAM_RATES)
    found = seeded({name: replace(row, rate=rates[name].rate) for name, row in sides.items()})
    short = {"ring": exact, "direct": replace(exact, mixing='name="direct-all-reduce"'), "gossip": accumulated}
    links = {name: replace(row, steps=27, rate=1e-3, far=("1 ms", "25 Mbps")) for name, row in short.items()}
    timed = measured(links, 1)
    return {
        "speed-up of steps": min(step_s(timed["ring"]), step_s(timed["direct"])) / step_s(timed["gossip"]),
        "points lost with AccumAdam": points_lost(found["AccumAdam"], found["all-reduce"]),
        "points lost with Adam": points_lost(found["Adam"], found["all-reduce"]),
    }


def zero_one_adam() -> Figures:
    def mixings(steps: int) -> dict[str, str]:
        return {
            "1-bit": f'name="one-bit-adam", freeze={steps // 6}',
            "0/1": f'name="zero-one-adam", freeze={steps // 6}, double_every={steps // 4}',
        }

    sides = {name: fashion(mixing, optimizer=DAMPED, steps=600, workers=4) for name, mixing in mixings(600).items()}
    found = seeded(tuned(sides, ADAM_RATES))
    pair = {
        name: replace(fashion(each, optimizer=DAMPED, steps=60, workers=2), rate=1e-4)
        for name, each in mixings(60).items()
    }
    sent = {name: fmean(each.step_bytes for each in results) for name, results in found.items()}
    return {
        "speed-up of steps": speed_up(pair["0/1"], pair["1-bit"]),
        "bytes ÷ baseline's": sent["0/1"] / sent["1-bit"],
        "points lost": points_lost(found["0/1"], found["1-bit"]),
    }


def dposg() -> Figures:
    mixings = {"central": 'name="dposg", topology="complete"', "random": 'name="dposg", topology="random-matching"'}
    game = ('model={factory="gan:Gan", loss="gan:loss"}', 'data={source="gan:images"}', "run.eval_batches=16")
    sides = {
        name: fashion(mixing, optimizer='name="adam", betas=[0.5, 0.9]', steps=600, workers=4).having(*game)
        for name, mixing in mixings.items()
    }
    found = seeded(tuned(sides, (3e-4, 1e-3, 3e-3)))
    return {
        "speed-up of steps": speed_up(*(replace(sides[name], steps=23, rate=1e-3) for name in ("random", "central"))),
        "Fréchet distance ÷ baseline's": loss_ratio(found["random"], found["central"]),
    }
