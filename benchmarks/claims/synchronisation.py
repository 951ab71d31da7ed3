"""Experiments on how data-parallel workers exchange gradients or parameters; see claims.toml."""

from __future__ import annotations

import time
from dataclasses import replace
from statistics import median

import torch
from comparisons import (
    RATES,
    Figures,
    fashion,
    measured,
    points_lost,
    ring,
    seeded,
    sooner,
    speed_up,
    step_s,
    tuned,
    tuning_cost,
)
from rows import LAN, MOMENTUM, SGD, Row

from shoal import compress
from shoal.mixing.homomorphic import Options, SharedScale

ALL_REDUCE = 'name="all-reduce"'
DENSE = fashion(ALL_REDUCE, workers=1)
"""All-reduce is exact, so one worker has the losses of eight."""
SGD_RATES = (0.03, 0.1, 0.3)
OFTEN = "run.eval_every=20"
DISTANT = ("50 ms", "100 Mbps")
WIDE = "model.args={width=512}"
SITE = """
[[host]]
name = "site-{number}"
up = "20 Mbps"
down = "20 Mbps"
[[device]]
name = "s{number}"
host = "site-{number}"
count = 2
speed = "50 GFLOP/s"
memory = "2 GiB"
"""


def poseidon() -> Figures:
    pair = replace(fashion(ALL_REDUCE, steps=12, workers=2), near=("0.5 ms", "200 Mbps"), speed="50 GFLOP/s")
    pair = pair.having("model.args={width=1024, layers=3}", "batch={size=128, micro=64}", "run.eval_batches=1")
    return {"speed-up of steps": speed_up(replace(pair, mixing='name="poseidon"'), pair)}


def caramel() -> Figures:
    pair = Row(
        mixing=f'{ALL_REDUCE}, bucket="auto"',
        optimizer='name="adamw"',
        rate=1e-3,
        steps=10,
        workers=2,
        near=("1 ms", "50 Mbps"),
        speed="50 GFLOP/s",
    )
    sizes = ("model.args={layers=4, width=256, heads=4}", "data.sequence=128", "batch={size=36, micro=18}")
    pair = pair.having(*sizes, "run.eval_batches=1")
    return {"speed-up of steps": speed_up(replace(pair, mixing='name="caramel", bucket="auto"'), pair)}


def oldsgd() -> Figures:
    mixings = {name: f'name="{name}", topology="ring", period=4' for name in ("local-sgd", "oldsgd")}
    sides = {name: fashion(mixing, optimizer=SGD).having(OFTEN) for name, mixing in mixings.items()}
    found = seeded(tuned(sides, SGD_RATES))
    timed = ("batch={size=4096, micro=2048}", "run.eval_every=0")
    pair = {name: replace(row, workers=2, steps=43, near=DISTANT).having(*timed) for name, row in sides.items()}
    return {
        "speed-up of steps": speed_up(pair["oldsgd"], pair["local-sgd"]),
        "steps to a loss ÷ baseline's": 1 / sooner(found["oldsgd"], found["local-sgd"]),
    }


def dcd() -> Figures:
    mixings = {
        "gossip": 'name="gossip"',
        "DCD": 'name="dcd", codec="int8"',
        "ECD": 'name="ecd", codec="int8/256/random"',
    }
    found = seeded(tuned({name: fashion(f"{mixing}, {ring(8)}") for name, mixing in mixings.items()}))
    small = {name: fashion(f"{mixing}, {ring(4)}", steps=13, workers=4) for name, mixing in mixings.items()}
    timed = measured({name: replace(row, near=("5 ms", "20 Mbps")) for name, row in small.items()})
    figures = {}
    for name in ("DCD", "ECD"):
        figures[f"{name}'s speed-up"] = step_s(timed["gossip"]) / step_s(timed[name])
        figures[f"{name}'s points lost"] = points_lost(found[name], found["gossip"])
    return figures


def hitopkcomm() -> Figures:
    sparse = 'name="hi-top-k-comm", codec="ms-top-k/0.01"'
    sides = {"dense": DENSE, "sparse": replace(fashion(sparse), islands=2)}
    searches = [
        tuned({name: replace(row, optimizer=optimizer) for name, row in sides.items()}, rates)
        for optimizer, rates in ((MOMENTUM, RATES), (f"{SGD}, momentum=0.5", SGD_RATES), (SGD, (0.1, 0.3, 1.0)))
    ]
    found = seeded({name: min((best[name] for best in searches), key=tuning_cost) for name in sides})
    four = replace(fashion(sparse, steps=13, workers=4), islands=2, near=LAN, far=("1 ms", "50 Mbps")).having(WIDE)
    dense = {name: replace(four, mixing=f'name="{name}"') for name in ("all-reduce", "direct-all-reduce")}
    timed = measured({**dense, "sparse": four})
    return {
        "speed-up of steps": min(step_s(timed[name]) for name in dense) / step_s(timed["sparse"]),
        "points lost": points_lost(found["sparse"], found["dense"]),
    }


def gradient_flow() -> Figures:
    sparse = 'name="gradient-flow", keep="10 %", chunk=1024'
    found = seeded(tuned({"dense": DENSE, "sparse": fashion(f"{sparse}, dense=40")}))
    pair = replace(fashion(ALL_REDUCE, steps=23, workers=2), near=("1 ms", "100 Mbps")).having(WIDE)
    return {
        "speed-up of steps": speed_up(replace(pair, mixing=sparse), pair),
        "points lost": points_lost(found["sparse"], found["dense"]),
    }


def dmsgd() -> Figures:
    mixings = {"plain": 'name="gossip"', "local": 'name="dmsgd", shared=0.0', "shared": 'name="dmsgd", shared=0.5'}
    sides = {name: fashion(f"{mixing}, {ring(8)}", optimizer=SGD).having(OFTEN) for name, mixing in mixings.items()}
    found = seeded(tuned(sides, SGD_RATES))
    timed = (replace(sides[name], steps=33, near=LAN).having("run.eval_every=0") for name in ("shared", "plain"))
    in_steps = sooner(found["shared"], found["plain"])
    return {
        "sooner in seconds": in_steps * speed_up(*timed),
        "sooner than plain gossip": in_steps,
        "sooner than local momentum": sooner(found["shared"], found["local"]),
    }


def fmmd() -> Figures:
    links = 'defaults.within_host = { latency = "0.1 ms", bandwidth = "1 Gbps" }\n'
    links += 'defaults.within_island = { latency = "2 ms", bandwidth = "20 Mbps" }\n'
    cluster = links + "".join(SITE.format(number=number) for number in range(5))
    topologies = {  # gossip would replace a complete graph by all-reduce, so neither side names or designs one
        "clique": f'topology={{name="matrices", steps=[{[[0.1] * 10] * 10}]}}',
        "fmmd": 'topology={name="fmmd", relay=true, links=10}',
    }
    sides = {
        name: replace(fashion(f'name="gossip", {topology}', steps=200), cluster=cluster).having("batch.size=250")
        for name, topology in topologies.items()
    }
    found = seeded(tuned({name: row.having(OFTEN) for name, row in sides.items()}))
    faster = speed_up(replace(sides["fmmd"], steps=13), replace(sides["clique"], steps=13), rounds=1)
    return {
        "time to a loss ÷ clique's": 1 / (faster * sooner(found["fmmd"], found["clique"])),
        "points lost": points_lost(found["fmmd"], found["clique"]),
    }


def homomorphic() -> Figures:
    workers = 32
    torch.set_num_threads(1)
    gradients = torch.randn(workers, 1 << 20, generator=torch.Generator().manual_seed(0))
    codec = compress.parse("int8")
    packets = [codec.encode(gradient) for gradient in gradients]
    shared = SharedScale.for_sum_of(workers, Options())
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
