"""Experiments on slow and unequal workers; see claims.toml."""

from __future__ import annotations

from dataclasses import replace
from functools import cache
from random import Random
from statistics import median

from comparisons import FASHION, Figures, fashion, loss_ratio, measured, points_lost, ring, seeded, step_s, tuned
from lab import second_core_half_occupied
from rows import LAN, Result, Row

from shoal.simulation.virtual.faults import Freeze

SLOWDOWN = 4
SIMULATED_STRAGGLER = f'simulate={{straggler="a-3", slowdown={SLOWDOWN}}}'
AWAY_S = 5.0
GOSSIP = f'name="gossip", {ring(4)}'
PAIR = Row(mixing='name="all-reduce"', steps=53, workers=2, near=LAN, speed="50 GFLOP/s").having(
    f'folder="{FASHION.parent}"',
    'model={factory="workloads:pinned_gpt", args={layers=4, width=128, heads=4}}',
    "data.sequence=128",
    "batch={size=24, micro=2}",
    "run.eval_batches=1",
)


def _sooner(results: list[Result], baseline: list[Result]) -> float:
    """How many times sooner a side has the lowest training loss that both reach; the median over the seeds."""
    ratios = []
    for own, other in zip(results, baseline, strict=True):
        target = max(min(loss for _, loss in each.learned()) for each in (own, other))
        ratios.append(other.seconds_to(target) / own.seconds_to(target))
    return median(ratios)


@cache
def _straggler() -> str:
    """The setting that makes one worker's step about `SLOWDOWN` times as long, on this machine."""
    row = replace(fashion(GOSSIP, steps=250, workers=4), near=LAN)
    (results,) = measured({"without a straggler": row}, rounds=1).values()
    return f'model.args={{straggler="a-3", delay_s={(SLOWDOWN - 1) * step_s(results)}}}'


@cache
def _with_a_straggler(mixing: str) -> list[Result]:
    row = replace(fashion(mixing, steps=250, workers=4), near=LAN)
    (row,) = tuned({mixing: row.having(SIMULATED_STRAGGLER)}).values()
    return measured({mixing: row.having(_straggler())})[mixing]


def _against_gossip(mixing: str) -> Figures:
    results = _with_a_straggler(mixing)
    baseline = _with_a_straggler(GOSSIP)
    return {"sooner to a loss": _sooner(results, baseline), "points lost": points_lost(results, baseline)}


def ad_psgd() -> Figures:
    return _against_gossip('name="ad-psgd", order="random"')


def hop() -> Figures:
    return _against_gossip(f'name="hop", {ring(4)}, max_gap=5, backup=1, skip=10')


def ssp() -> Figures:
    jitter = 'simulate={jitter="exponential", spread=0.8}'
    bounds = {"BSP": "0", "SSP": "3", "ASP": '"unbounded"'}
    mixings = {name: f'name="parameter-server", staleness={bound}' for name, bound in bounds.items()}
    sides = {name: fashion(mixing, steps=200, workers=9).having(jitter) for name, mixing in mixings.items()}
    found = seeded(tuned({name: replace(row, near=LAN, speed="0.2 GFLOP/s") for name, row in sides.items()}))
    return {f"sooner than {name}": _sooner(found["SSP"], found[name]) for name in ("BSP", "ASP")}


def drop_compute() -> Figures:
    row = replace(fashion('name="all-reduce"', steps=240), near=LAN)
    row = row.having("model.args={width=16, jitter_s=0.03}", "batch.micro=4", "run.eval_batches=256")
    found = measured({"all": row, "dropping": row.having('batch.drop_after="auto"')}, rounds=1)
    rates = {name: median(each.samples_per_s for each in results) for name, results in found.items()}
    return {"gain in samples per second": rates["dropping"] / rates["all"]}


def omnilearn() -> Figures:
    with second_core_half_occupied():
        found = measured({"equal": PAIR, "adapted": PAIR.having("batch.adapt_every=3")})
    return {
        "share of time saved": 1 - step_s(found["adapted"]) / step_s(found["equal"]),
        "loss ÷ baseline's": median(a.loss / b.loss for a, b in zip(found["adapted"], found["equal"], strict=True)),
    }


def _absences(workers: int, share: float) -> tuple[Freeze, ...]:
    """Every worker is away for this share of an hour, at random moments."""
    found = []
    for number in range(workers):
        random = Random(number)
        at = 0.0
        while (at := at + random.expovariate(share / (1 - share) / AWAY_S)) < 3600:
            found.append(Freeze(f"a-{number}", at=at, seconds=AWAY_S))
            at += AWAY_S
    return tuple(found)


def learning_at_home() -> Figures:
    row = Row(mixing='name="diloco", period=20', steps=100, workers=4, near=("500 ms", "100 Mbps"))
    row = replace(row, faults=_absences(4, 0.1)).having(
        'model={factory="shoal.models.mixture_gpt:MixtureGPT", args={layers=2, width=64, heads=4, hidden=64}}',
        "batch={size=32, micro=8}",
        "run.eval_batches=16",
        'run.peer_deadline="2 h"',
        'run.wait_deadline="2 h"',
    )
    patience = {"skips": 'least=1, grace="0.5 s", expiry="1.5 s"', "waits": 'least=2, grace="1 h", expiry="1 h"'}
    sides = {name: row.having(f'plan={{name="experts", {each}}}') for name, each in patience.items()}
    found = seeded(tuned(sides, (3e-3, 9e-3), extensions=0))
    return {
        "speed-up of steps": step_s(found["waits"]) / step_s(found["skips"]),
        "loss ÷ baseline's": loss_ratio(found["skips"], found["waits"]),
    }
