"""Compressed mixings as jobs name them: the same bits in both worlds and after a resume, fewer bytes, and refusals."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from runtime.worker.networks import LIGHT
from runtime.worker.programs import Train
from shoal import cluster as clusters
from shoal.errors import UserError
from shoal.job import Job
from shoal.planners import planning
from shoal.runtime.worker import Outcome, RunFolder, work
from shoal.simulation.virtual.simulation import Simulation
from worlds.processes import Crowd

pytestmark = pytest.mark.system

MakeJob = Callable[..., Job]
SEED = 1234
OPTIMIZER = 'optimizer={name="adamw", lr=3e-3, weight_decay=0.1, clip=0.5}'
SMALL = (*LIGHT, OPTIMIZER, "run.log_every=1", "run.eval_batches=1")
MIXINGS = {
    "choco": 'name="choco", topology="ring", codec="top-k/0.1", gamma=0.3',
    "dcd": 'name="dcd", topology="ring", codec="int8"',
    "ecd": 'name="ecd", topology="complete", codec="fp16"',
    "deep-squeeze": 'name="deep-squeeze", topology="ring", codec="int4"',
    "gossip": 'name="gossip", topology="one-peer-exponential", codec="int8"',
    "all-reduce": 'name="all-reduce", codec="sign"',
    "gradient-flow": 'name="gradient-flow", theta="20 KiB", keep="30 %", chunk=256, dense=1',
    "power-sgd": 'name="power-sgd", rank=2',
    "pipe-sgd": 'name="pipe-sgd", codec="int4"',
    "delayed-gradient-averaging": 'name="delayed-gradient-averaging", codec="int4"',
    "one-bit-adam": 'name="one-bit-adam", freeze=2',
    "zero-one-adam": 'name="zero-one-adam", freeze=2, double_every=1, longest=2',
}


@pytest.mark.parametrize("mixing", MIXINGS)
def test_compressed_runs_are_bit_identical_in_both_worlds(crowd: Crowd, job_file: Path, mixing: str) -> None:
    """In float32 with dropout, micro-batches, unequal shares, tied weights and global clipping."""
    chosen = f'mixing={{{MIXINGS[mixing]}, bucket="16 KiB"}}'
    train = Train(job_file, (chosen, "run.steps=5", f"run.seed={SEED}", *SMALL), 3)
    names = clusters.local(3, islands=train.islands).peers
    endings = crowd.run(train, names)
    virtual: dict[str, Outcome] = Simulation(clusters.local(3, islands=2), seed=SEED, threads=1).run(train)
    for peer, ending in endings.items():
        assert ending.error is None, ending.trace
        assert ending.value.digest == virtual[peer].digest
        assert ending.value.sent_bytes == virtual[peer].sent_bytes


def run(job: Job, folder: Path | None = None, *, resume: bool = False) -> dict[str, Outcome]:
    cluster = clusters.local(3, islands=2)
    plan = planning.plan(job, cluster)
    place = None if folder is None else RunFolder(folder).make()
    return Simulation(cluster, seed=job.run.seed).run(lambda w: work(w, job, plan, folder=place, resume=resume))


@pytest.mark.parametrize("mixing", MIXINGS)
def test_a_resumed_compressed_run_equals_the_uninterrupted_one(make_job: MakeJob, tmp_path: Path, mixing: str) -> None:
    """Estimates and error memories are in the checkpoint."""
    both = [
        *SMALL,
        "batch.micro=3",
        "run.log_every=5",
        "schedule.name='constant'",
        "schedule.warmup=0",
        f"mixing={{{MIXINGS[mixing]}}}",
    ]
    whole = run(make_job("run.steps=5", *both))
    run(make_job("run.steps=3", *both), tmp_path)
    rest = run(make_job("run.steps=5", *both), tmp_path, resume=True)
    assert [o.digest for o in rest.values()] == [o.digest for o in whole.values()]


def sent(make_job: MakeJob, mixing: str) -> int:
    """Bytes that a worker sends in 10 steps, in timing mode."""
    job = make_job(*SMALL, "run.steps=10", f"mixing={{{mixing}}}")
    cluster = clusters.local(3, islands=2)
    plan = planning.plan(job, cluster)
    outcomes: dict[str, Outcome] = Simulation(cluster, numeric=False).run(lambda w: work(w, job, plan))
    return outcomes["worker-0"].sent_bytes


def test_codecs_reduce_traffic_by_their_ratio(make_job: MakeJob) -> None:
    dense = sent(make_job, 'name="choco", topology="complete"')
    ring = sent(make_job, 'name="all-reduce"')
    assert sent(make_job, 'name="all-reduce", codec="int8"') / ring == pytest.approx(0.254, rel=0.02)
    for codec, share in (("fp16", 0.5), ("int8", 0.254), ("sign", 1 / 32), ("top-k/0.01", 0.015)):
        part = sent(make_job, f'name="choco", topology="complete", codec="{codec}"')
        assert part / dense == pytest.approx(share, rel=0.12)


@pytest.mark.parametrize(
    ("mixing", "why"),
    [
        ('name="choco", codec="int8"', "choco needs a topology"),
        ('name="ecd", topology="ring", codec="top-k/0.01"', r"mixing.codec.*grows with every step"),
        ('name="choco", topology="ring", codec="random-k/0.01"', r"mixing.codec.*does not shrink the error"),
        ('name="all-reduce", codec="random-k/0.1"', r"mixing.codec.*error feedback would diverge"),
        ('name="gossip", topology="ring", codec="top-k/0.1"', r"mixing.codec.*the parameters themselves"),
        ('name="dcd", topology="ring", codec="top-q"', r"mixing.codec.*no codec 'top-q'"),
    ],
)
def test_incompatible_mixing_options_are_refused(make_job: MakeJob, mixing: str, why: str) -> None:
    with pytest.raises(UserError, match=why):
        run(make_job(f"mixing={{{mixing}}}"))


@pytest.mark.parametrize("table", ['{name="int8"}', '{policy="adaptive"}'])
def test_an_activation_codec_without_stages_is_refused(make_job: MakeJob, table: str) -> None:
    with pytest.raises(UserError, match=r"a data-parallel plan sends no activations.*mixing\.codec"):
        run(make_job(f"compress={table}"))


@pytest.mark.each_value_once
@pytest.mark.parametrize("mixing", ["one-bit-adam", "zero-one-adam"])
@pytest.mark.parametrize(
    ("optimizer", "why"),
    [('{name="sgd"}', "implements AdamW itself.*adamw"), ('{name="adamw", amsgrad=true}', "has no such option")],
)
def test_a_mixing_with_its_own_optimizer_refuses_another(
    make_job: MakeJob, mixing: str, optimizer: str, why: str
) -> None:
    with pytest.raises(UserError, match=rf"optimizer\.(?s:.*){why}"):
        run(make_job(f'mixing={{name="{mixing}"}}', f"optimizer={optimizer}"))
