"""A model that is narrow wherever it is cut: so many numbers travel, and what is learned is as without a cut."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import pytest
import torch

from runtime.worker.pipelines import BASE, largest_difference, planned, route, single_process, trained
from shoal import cluster as clusters
from shoal.core import link_codecs, loading
from shoal.errors import UserError
from shoal.job import load
from shoal.planners import Draft, planning
from shoal.simulation.jobs import judge

pytestmark = pytest.mark.system

SIZES = "layers=3, width={width}, heads=2"
NARROW = 'model={{factory="shoal.models.subspace:SubspaceGPT", args={{rank=4, {sizes}}}}}'
WIDE = 5  # the layer from which on the whole stream crosses
MODEL = NARROW.format(sizes=SIZES.format(width=16))


@pytest.mark.parametrize("cuts", [(2, 3), (3, 4), (4, 6)], ids=["early", "late", "in the wide part"])
def test_a_bottleneck_model_trains_like_one_process_at_any_cut(job_file: Path, cuts: Sequence[int]) -> None:
    job = load(job_file, (*BASE, MODEL))
    plan = planned(job, 3, lambda n: Draft(routes=(route(7, [0, 1, 2], [*cuts], n),), micro=2))
    if cuts[-1] < WIDE:
        assert [edge.nbytes(1) for edge in plan.routes[0].edges] == [8 * 4 * 8] * 2  # tokens, rank, bytes of a float64
    actual = trained(job, plan, 3)
    assert largest_difference(actual, single_process(job)) < 1e-10
    basis = loading.load(job).model.get_buffer("basis")
    assert all(torch.equal(own["basis"], basis) for own in actual.values() if "basis" in own)


def test_a_learned_basis_has_one_owner(job_file: Path) -> None:
    """It is the stage's before the cut; the one behind gets it once a step, and returns its gradient."""
    sizes = "rank=4, cuts=2, table=3, layers=3, width=16, heads=2"
    model = f'model={{factory="shoal.models.projected:ProjectedGPT", args={{{sizes}}}}}'
    job = load(job_file, (*BASE, model))
    plan = planned(job, 3, lambda n: Draft(routes=(route(7, [0, 1, 2], [4, 7], n),), micro=2))
    assert [(e.value, e.nbytes(1)) for e in plan.routes[0].edges if not e.per_step] == [
        ("matmul", 8 * 4 * 8),
        ("matmul_1", 8 * 4 * 8),
    ]
    assert largest_difference(trained(job, plan, 3), single_process(job)) < 1e-10


APART = """
island = [{ name = "x" }, { name = "y" }]

[defaults.between_islands]
latency = "5 ms"
bandwidth = "20 Mbps"

[[device]]
name = "a"
island = "x"
speed = "5 GFLOP/s"
memory = "1 GiB"

[[device]]
name = "b"
island = "y"
speed = "5 GFLOP/s"
memory = "1 GiB"
"""


def test_the_planner_cuts_at_the_bottleneck(job_file: Path) -> None:
    """The middle of the work is in the last, wide block."""
    sizes = "vocab=2048, layers=3, width=128, heads=2"
    model = NARROW.format(sizes=sizes), "data.sequence=64", "batch={size=16, micro=2}"
    job = load(job_file, (*model, 'plan={name="op-fence", replicas=1}', 'run.precision="float32"'))
    (narrow,) = planning.plan(job, clusters.parse(APART)).routes[0].edges
    assert narrow.per_sample == 64 * 4


def test_gradients_have_a_codec_of_their_own(job_file: Path) -> None:
    sets = (
        *BASE,
        MODEL,
        'run.precision="float32"',
        'plan={name="manual", devices=["worker-0", "worker-1"], cuts=["blocks.1"]}',
    )
    job = load(job_file, (*sets, 'compress={name="int8", gradients="int4/64/random"}'))
    cluster = clusters.local(2, islands=2)
    plan = planning.plan(job, cluster)
    assert plan.codecs == {"worker-0>worker-1": "int8/256", "worker-1>worker-0": "int4/64/random"}
    prediction = judge(job, cluster, plan).prediction
    assert prediction is not None
    assert plan.prediction is not None
    assert prediction.link_bytes["worker-0", "worker-1"] - prediction.link_bytes[
        "worker-1", "worker-0"
    ] == pytest.approx((7 * 8 * 4 + 4 * 4) - (7 * 8 * 2 + 4 * 4), abs=8)
    apart = largest_difference(trained(job, plan, 2), single_process(load(job_file, sets)))
    assert 1e-6 < apart < 0.05


def test_codecs_that_do_not_exist_are_refused(job_file: Path) -> None:
    with pytest.raises(UserError, match=r"compress\.gradients"):
        link_codecs.gradient_codec(load(job_file, (*BASE, 'compress.gradients="int5"')))
    with pytest.raises(UserError, match="under top-k, gradients have the ratio and the encoding of their link"):
        load(job_file, (*BASE, 'compress={name="top-k", gradients="int4"}'))
