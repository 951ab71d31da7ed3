"""Experiments on federated learning; see claims.toml."""

from __future__ import annotations

import tempfile
from dataclasses import replace
from pathlib import Path

import clip
from comparisons import Figures, fashion, loss_ratio, points_lost, published, seeded, sooner, tuned
from rows import SGD, Result

CONSTANT = 'schedule={name="constant", warmup=0}'
EDGE = ((4, 200), (4, 40), (2, 200), (2, 40), (0.5, 200), (0.5, 40))
"""Each device's GFLOP/s and uplink in Mbit/s."""
DEVICE = """
[[host]]
name = "h{number}"
up = "{up} Mbps"
down = "200 Mbps"
[[device]]
name = "d{number}"
host = "h{number}"
speed = "{speed} GFLOP/s"
memory = "2 GiB"
"""


def fedfnn() -> Figures:
    row = fashion('name="federated"', optimizer=SGD, steps=300, workers=20).having(
        'model={factory="workloads:Recommender", loss="workloads:squared_error"}',
        'data={source="workloads:ratings", clients={by="shards"}}',
        "batch={size=20000, micro=1000}",
        "run.eval_every=15",
        CONSTANT,
    )
    rounds = "period=3, clients=2"
    mixings = {
        "FedAvg": f'name="federated", {rounds}',
        "no predictions": f'name="fedfnn", {rounds}, users="users", max_error=1e-9',
        "FedFNN": f'name="fedfnn", {rounds}, users="users"',
    }
    found = seeded(tuned({name: replace(row, mixing=mixing) for name, mixing in mixings.items()}, (1.0, 3.0, 9.0)))
    return {
        "sooner than FedAvg": sooner(found["FedFNN"], found["FedAvg"]),
        "sooner than without predictions": sooner(found["FedFNN"], found["no predictions"]),
    }


def wireless_edge() -> Figures:
    cluster = 'defaults.within_island = { latency = "1 ms", bandwidth = "200 Mbps" }\n'
    cluster += "".join(DEVICE.format(number=k, speed=speed, up=up) for k, (speed, up) in enumerate(EDGE))
    row = replace(fashion('name="federated", period=1', optimizer=SGD, steps=120), cluster=cluster)
    row = row.having("model.args={width=32}", 'data.clients={by="label", alpha=0.5}', "run.eval_every=8", CONSTANT)
    sides = {
        "adapted": replace(row, mixing='name="wireless-edge"').having("batch={size=6144, micro=1024}"),
        "full": row.having("batch={size=6144, micro=1024}"),
        "small": row.having("batch={size=96, micro=96}"),
    }
    found = seeded(tuned(sides, (0.03, 0.1, 0.3)))

    def step_s(result: Result) -> float:
        return result.step_s

    return {f"sooner than {name} batches": sooner(found["adapted"], found[name], step_s) for name in ("full", "small")}


def fedprox() -> Figures:
    row = fashion('name="federated", period=20, clients=1', optimizer=SGD, steps=300, workers=10)
    row = row.having(
        'data.clients={by="label", alpha=0.1}', "batch={size=100, micro=100}", "run.eval_batches=100", CONSTANT
    )
    partial = row.having('model={factory="workloads:Straggling", loss="workloads:partial_work"}')
    sides = {
        "FedAvg": row,
        "μ = 0": replace(partial, mixing='name="federated", period=20'),
        "μ = 0.1": replace(partial, mixing='name="federated", period=20, proximal=0.1'),
    }
    found = seeded(tuned(sides))
    return {f"points gained over {name}": -points_lost(found["μ = 0.1"], found[name]) for name in ("FedAvg", "μ = 0")}


def feddtl() -> Figures:
    with tempfile.TemporaryDirectory() as scratch:
        weights = Path(scratch) / "pretrained.safetensors"
        clip.pretrain(weights)
        row = fashion('name="federated", period=6', optimizer='name="adam"', steps=120, workers=3).having(
            'model={factory="shoal.models.clip:classifier", loss="shoal.models.clip:loss"}',
            f"model.args.labels={list(clip.NAMES[: clip.BASE])}",
            f'model.weights="{weights}"',
            'data={source="clip:base_classes", clients={by="label", alpha=0.1}}',
            "batch={size=96, micro=96}",
            "run.eval_batches=10",
            CONSTANT,
        )
        row = replace(row, accuracy=clip.accuracy)
        sides = {"FedAvg": row, "FedDTL": replace(row, mixing='name="feddtl", period=6, text_steps=6')}
        found = seeded(tuned(sides, (3e-4, 1e-3, 3e-3), extensions=1))
    return {"points gained": -points_lost(found["FedDTL"], found["FedAvg"])}


def cg_fedllm() -> Figures:
    row = published('name="federated", period=2', steps=20, workers=3)
    row = row.having('model.adapt.average="plain"', "batch={size=3, micro=2}")
    sides = {"dense": row, "autoencoder": replace(row, mixing='name="cg-fedllm", period=2')}
    found = seeded(tuned(sides, (1e-3, 3e-3), extensions=0))
    return {"loss ÷ baseline's": loss_ratio(found["autoencoder"], found["dense"])}
