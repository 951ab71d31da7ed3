"""Experiments on how data-parallel workers exchange gradients or parameters; see claims.toml."""

from __future__ import annotations

import time
from dataclasses import replace
from statistics import median

import torch
from comparisons import (
    CONTROL,
    Figures,
    controlled,
    fashion,
    late_sample_s,
    points_lost,
    seeded,
    simulated_steps,
    sooner,
    speed_up,
    tuned,
    tuning_cost,
)
from rows import SGD, Row, hosts, job_of, run
from verdicts import Figure

from shoal import compress
from shoal.systems.homomorphic.homomorphic import Options, SharedScale

ALL_REDUCE = 'name="all-reduce"'
DENSE = fashion(ALL_REDUCE, workers=1)
"""All-reduce is exact, so one worker has the losses of eight."""
SGD_RATES = (0.03, 0.1, 0.3)
OFTEN = "run.eval_every=20"
WIDE = "model.args={width=512}"
DELAYS = {"a quarter of a round": 0.25, "one round": 1.0, "four rounds": 4.0}
"""Of a link, in units of a round's computing."""


def poseidon() -> Figures:
    pair = replace(fashion(ALL_REDUCE, steps=12, workers=2), near=("0.5 ms", "200 Mbps"), speed="50 GFLOP/s")
    pair = pair.having("model.args={width=1024, layers=3}", "batch={size=128, micro=64}", "run.eval_batches=1")
    return {"speed-up of steps": speed_up(pair.with_recipe("poseidon"), pair, rounds=1)}


def caramel() -> Figures:
    pair = Row(
        mixing=f'{ALL_REDUCE}, bucket="auto"',
        optimizer='name="adamw"',
        rate=1e-3,
        steps=10,
        workers=2,
        speed="50 GFLOP/s",
    )
    sizes = ("model.args={layers=4, width=256, heads=4}", "data.sequence=128", "batch={size=36, micro=18}")
    pair = pair.having(*sizes, "run.eval_batches=1")
    figures: Figures = {}
    for rate, rounds in ((50, 3), (100, 1), (300, 1)):
        linked = replace(pair, near=("1 ms", f"{rate} Mbps"))
        figures[f"speed-up at {rate} Mbit/s"] = speed_up(linked.with_recipe("caramel"), linked, rounds=rounds)
    return figures


def oldsgd() -> Figures:
    overlapped = fashion(ALL_REDUCE, optimizer=SGD).with_recipe("oldsgd")
    sides = {"OLDSGD": overlapped, "local SGD": overlapped.variant('mixing.name="local-sgd"')}
    found = seeded(tuned({name: row.having(OFTEN) for name, row in sides.items()}, SGD_RATES))
    in_steps = sooner(found["OLDSGD"], found["local SGD"])

    def step_s(name: str, delay_s: float) -> float:
        return run(replace(sides[name], steps=43, timing=True, near=(f"{delay_s:f} s", "100 Gbps"))).steady_s

    round_s = job_of(overlapped).mixing.extra["period"] * step_s("local SGD", 0.0)
    figures: Figures = {"sooner in steps": in_steps}
    for name, rounds in DELAYS.items():
        faster = step_s("local SGD", rounds * round_s) / step_s("OLDSGD", rounds * round_s)
        figures[f"sooner at a delay of {name}"] = Figure([faster * each for each in in_steps.runs])
    return figures


def dcd() -> Figures:
    gossip = fashion('name="gossip", topology="ring"')
    sides = {"gossip": gossip, "DCD": gossip.with_recipe("dcd"), "ECD": gossip.with_recipe("ecd")}
    found = controlled(tuned(sides), "gossip")
    timed = {name: replace(row, steps=23, workers=4, near=("5 ms", "20 Mbps")) for name, row in sides.items()}
    figures: Figures = {}
    for name in ("DCD", "ECD"):
        figures[f"{name}'s speed-up"] = speed_up(timed[name], timed["gossip"], rounds=1)
        figures[f"{name}'s points lost"] = points_lost(found[name], found["gossip"], found[CONTROL])
    return figures


def hitopkcomm() -> Figures:
    optimizer = f"{SGD}, momentum=0.5"
    sparse = replace(fashion(ALL_REDUCE, optimizer=optimizer), islands=2).with_recipe("hitopkcomm")
    sides = tuned({"dense": replace(DENSE, optimizer=optimizer), "sparse": sparse}, SGD_RATES)
    sides["dense"] = min(sides["dense"], tuned({"dense": DENSE})["dense"], key=tuning_cost)
    found = controlled(sides, "dense")
    four = replace(sparse, steps=13, cluster=hosts(2, devices=2, uplink="50 Mbps")).having(WIDE)
    dense = (four.variant(f'mixing={{name="{name}"}}') for name in ("all-reduce", "direct-all-reduce"))
    return {
        "speed-up of steps": speed_up(four, *dense, rounds=1),
        "points lost": points_lost(found["sparse"], found["dense"], found[CONTROL]),
    }


def gradient_flow() -> Figures:
    found = controlled(tuned({"dense": DENSE, "sparse": fashion(ALL_REDUCE).with_recipe("gradient-flow")}), "dense")
    pair = replace(fashion(ALL_REDUCE, steps=84, workers=2), near=("1 ms", "100 Mbps")).having(WIDE)
    sparse = pair.with_recipe("gradient-flow")
    return {
        "speed-up of steps": speed_up(sparse, pair, rounds=1, seconds=late_sample_s, timing=False),
        "points lost": points_lost(found["sparse"], found["dense"], found[CONTROL]),
    }


def dmsgd() -> Figures:
    shared = fashion(ALL_REDUCE).having(OFTEN).with_recipe("dmsgd")
    found = seeded(tuned({"shared": shared, "local": shared.variant("mixing.shared=0.0")}))
    return {"sooner than local momentum": sooner(found["shared"], found["local"])}


def fmmd() -> Figures:
    cluster = hosts(5, devices=2, uplink="20 Mbps", latency="2 ms")
    designed = replace(fashion(ALL_REDUCE, steps=200), cluster=cluster).having("batch.size=250").with_recipe("fmmd")
    # Gossip would replace the topology "complete" by all-reduce.
    clique = designed.variant(f'mixing.topology={{name="matrices", steps=[{[[0.1] * 10] * 10}]}}')
    found = controlled(tuned({"fmmd": designed.having(OFTEN), "clique": clique.having(OFTEN)}), "clique")
    steps = simulated_steps({"fmmd": designed, "clique": clique})
    in_steps = sooner(found["fmmd"], found["clique"])
    return {
        "time to a loss ÷ clique's": Figure([steps["fmmd"] / steps["clique"] / each for each in in_steps.runs]),
        "points lost": points_lost(found["fmmd"], found["clique"], found[CONTROL]),
    }


def homomorphic() -> Figures:
    workers = 32
    torch.set_num_threads(1)
    gradients = torch.randn(workers, 1 << 20, generator=torch.Generator().manual_seed(0))
    codec = compress.parse("int8")
    packets = [codec.encode(gradient) for gradient in gradients]
    options = Options(**job_of(DENSE.with_recipe("homomorphic")).mixing.extra)
    shared = SharedScale.for_sum_of(workers, options)
    scales = torch.stack([shared.magnitudes(gradient) for gradient in gradients]).sum(0)
    codes = [shared.encode(gradient, scales) for gradient in gradients]

    def decoded_s() -> float:
        began = time.perf_counter()
        total = torch.zeros_like(gradients[0])
        for packet in packets:
            compress.decode_into(codec, packet, total, add=True)
        codec.encode(total)
        return time.perf_counter() - began

    def encoded_s() -> float:
        began = time.perf_counter()
        total = torch.zeros_like(codes[0])
        for code in codes:
            total.add_(code)
        return time.perf_counter() - began

    return {"speed-up of aggregation": median(decoded_s() / encoded_s() for _ in range(21))}
