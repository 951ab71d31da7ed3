"""The same job in real processes and in virtual time: the same parameters, to the bit."""

from __future__ import annotations

from pathlib import Path

import pytest

from runtime.worker.networks import LIGHT
from runtime.worker.programs import Train
from shoal import cluster as clusters
from shoal.runtime.worker import Outcome
from shoal.simulation.virtual.simulation import Simulation, recorded_takes
from worlds.processes import Crowd

pytestmark = pytest.mark.system

BUCKET = 'bucket="16 KiB"'
MIXINGS = [
    f'mixing={{name="all-reduce", {BUCKET}}}',
    *(
        f'mixing={{name="gossip", topology="{topology}", {BUCKET}}}'
        for topology in ("complete", "ring", "one-peer-exponential", "alternating-exponential-ring")
    ),
    f'mixing={{name="gossip", topology={{name="base-k-plus-1", k=2}}, {BUCKET}}}',
    f'mixing={{name="gossip", topology="fmmd", {BUCKET}}}',
]
LOCAL = {
    "direct-all-reduce": 'name="direct-all-reduce"',
    "adapt-then-combine": 'name="gossip", topology="ring", order="adapt-then-combine"',
    "combine-then-adapt": 'name="gossip", topology="ring", order="combine-then-adapt"',
    "local-sgd": 'name="local-sgd", period=3, state="reset"',
    "diloco": 'name="diloco", period=5, fragments=3, overlap=2',
    "oldsgd": 'name="oldsgd", topology="ring", period=3',
    "dmsgd": 'name="dmsgd", topology="complete", shared=0.5',
    "oscars": 'name="oscars", period=4, speeds={worker-0=1.0, worker-1=2.0, worker-2=4.0}',
    "bsp": 'name="parameter-server"',
    "hierarchical": 'name="hierarchical", topology="ring"',
    "hierarchical-diloco": 'name="hierarchical", between={name="diloco", period=5}',
    "hop": 'name="hop", topology="complete", max_gap=2',
    "dposg": 'name="dposg", topology="random-matching", rounds=2',
    "sgp": 'name="stochastic-gradient-push", topology="one-peer-exponential"',
}
SEED = 1234


def in_processes(crowd: Crowd, train: Train, **settings: object) -> dict[str, Outcome]:
    names = clusters.local(train.workers, islands=train.islands).peers
    endings = crowd.run(train, names, **settings)
    for ending in endings.values():
        assert ending.error is None, ending.trace
    return {peer: ending.value for peer, ending in endings.items()}


def in_virtual_time(train: Train) -> dict[str, Outcome]:
    return Simulation(clusters.local(train.workers, islands=train.islands), seed=SEED, threads=1).run(train)


NAMES = ["all-reduce", "complete", "ring", "exponential", "alternating", "base", "fmmd"]
IN_CI = {"all-reduce-4", "ring-3", "diloco", "ssp", "drop-after"}
"""The others are slow tests: the released digests check their results, and no algorithm knows which world it is in."""


def case(name: str, *values: object) -> object:
    return pytest.param(*values, id=name, marks=() if name in IN_CI else pytest.mark.slow)


SETTINGS = [case(f"{name}-{n}", mixing, n) for name, mixing in zip(NAMES, MIXINGS, strict=True) for n in (2, 3, 4)]


@pytest.mark.parametrize(("mixing", "n"), SETTINGS)
def test_equal_to_the_bit(crowd: Crowd, job_file: Path, mixing: str, n: int) -> None:
    """Six steps in float32 with dropout, micro-batches, unequal shares, tied weights and global clipping."""
    train = Train(
        job_file,
        (mixing, "model.args.layers=1", "batch.size=10", "run.steps=6", "run.eval_every=3", f"run.seed={SEED}"),
        n,
    )
    real, virtual = in_processes(crowd, train), in_virtual_time(train)
    for peer, outcome in real.items():
        assert outcome.digest == virtual[peer].digest
        assert (outcome.train_loss, outcome.eval_loss) == (virtual[peer].train_loss, virtual[peer].eval_loss)


@pytest.mark.slow
def test_a_team_is_equal_to_the_bit(crowd: Crowd, job_file: Path) -> None:
    """Two compute half of the heads, columns and vocabulary each, and a third one the last block."""
    planned = 'plan={name="manual", devices=[["worker-0", "worker-1"], "worker-2"], cuts=["blocks.1"]}'
    sets = ("model.args={layers=2, width=16, heads=2}", planned, "run.steps=4", "run.eval_every=2", f"run.seed={SEED}")
    train = Train(job_file, sets, 3)
    real, virtual = in_processes(crowd, train), in_virtual_time(train)
    for peer, outcome in real.items():
        assert (outcome.digest, outcome.eval_loss) == (virtual[peer].digest, virtual[peer].eval_loss)


@pytest.mark.parametrize("name", [case(name, name) for name in LOCAL])
def test_local_and_momentum_methods_are_equal_to_the_bit(crowd: Crowd, job_file: Path, name: str) -> None:
    optimizer = 'optimizer={name="sgd", lr=0.1}' if name == "dmsgd" else "optimizer.clip=0.5"
    overrides = (*LIGHT, f"mixing={{{LOCAL[name]}, {BUCKET}}}", optimizer, "run.steps=8", f"run.seed={SEED}")
    train = Train(job_file, overrides, 3)
    real, virtual = in_processes(crowd, train), in_virtual_time(train)
    for peer, outcome in real.items():
        assert (outcome.digest, outcome.eval_loss) == (virtual[peer].digest, virtual[peer].eval_loss)


@pytest.mark.parametrize(
    ("options", "batch"),
    [
        case("ssp", 'name="parameter-server", staleness=2', ""),
        case("asp", 'name="parameter-server", staleness="unbounded"', ""),
        case("hop-backup", 'name="hop", topology="complete", max_gap=3, backup=1, skip=2', ""),
        case("hop-staleness", 'name="hop", topology="complete", max_gap=3, staleness=2, skip=2', ""),
        case("ad-psgd", 'name="ad-psgd"', ""),
        case("ad-psgd-random", 'name="ad-psgd", order="random"', ""),
        pytest.param('name="ad-psgd", count="common"', "", id="ad-psgd-common"),
        case("oscars-measured", 'name="oscars", period=2', ""),
        case("drop-after", 'name="all-reduce"', 'drop_after="1 ms"'),
        case("adapt-every", 'name="gossip", topology="ring"', "adapt_every=1"),
    ],
)
def test_timing_dependent_algorithms_are_replayed_to_the_bit(
    crowd: Crowd, job_file: Path, options: str, batch: str
) -> None:
    """In processes the order of arrival is what it is; in virtual time it is what the log says."""
    overrides = [*LIGHT, f"mixing={{{options}, {BUCKET}}}", "run.steps=8", "run.eval_every=4", f"run.seed={SEED}"]
    if batch:
        overrides.append(f"batch={{size=9, micro=1, {batch}}}")
    train = Train(job_file, tuple(overrides), 4)
    cluster = clusters.local(4, islands=train.islands)
    endings = crowd.run(train, cluster.peers)
    assert all(ending.error is None for ending in endings.values())
    arrivals = recorded_takes(event for ending in endings.values() for event in ending.events)
    virtual = Simulation(cluster, seed=SEED, threads=1, arrivals=arrivals).run(train)
    for peer, ending in endings.items():
        assert (ending.value.digest, ending.value.eval_loss) == (virtual[peer].digest, virtual[peer].eval_loss)


def test_bfloat16_autocast_is_equal_to_the_bit(crowd: Crowd, job_file: Path) -> None:
    train = Train(
        job_file,
        (
            MIXINGS[2],
            "model.args.layers=1",
            "batch.size=7",
            "run.steps=2",
            'run.precision="bfloat16"',
            f"run.seed={SEED}",
        ),
        3,
    )
    real, virtual = in_processes(crowd, train), in_virtual_time(train)
    assert [o.digest for o in real.values()] == [o.digest for o in virtual.values()]


@pytest.mark.parametrize("options", ['name="all-reduce"', LOCAL["hierarchical"]], ids=["all-reduce", "hierarchical"])
def test_an_engines_own_collective_is_equal_to_1e_9(crowd: Crowd, job_file: Path, options: str) -> None:
    """Another order of additions: equal in float64 to rounding, not to the bit."""
    overrides = (
        *LIGHT,
        f"mixing={{{options}, {BUCKET}}}",
        "run.steps=5",
        'run.precision="float64"',
        f"run.seed={SEED}",
    )
    train = Train(job_file, overrides, 3)
    real = in_processes(crowd, train, collective="engine")
    virtual = in_virtual_time(train)
    assert real["worker-0"].eval_loss == pytest.approx(virtual["worker-0"].eval_loss, rel=1e-9)
    for peer, outcome in real.items():
        assert outcome.train_loss == pytest.approx(virtual[peer].train_loss, rel=1e-9)
