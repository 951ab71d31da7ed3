"""One job whose embedding is trained by all-reduce and the rest by gossip, against plain PyTorch."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from torch import Tensor

from runtime.worker.pipelines import largest_difference, trained
from shoal import cluster as clusters
from shoal.analysis.predict.choices import Wanted
from shoal.analysis.predict.forecast import forecasts_of
from shoal.core import loading
from shoal.core.plan import Plan, Sync
from shoal.data import step_samples
from shoal.errors import UserError
from shoal.job import Job, dump, load
from shoal.planners import planning

pytestmark = pytest.mark.system

WORKERS, STEPS, LR = 3, 4, 0.1


def by_definition(job: Job, summed: set[str]) -> list[dict[str, Tensor]]:
    """Every worker's parameters: those of `summed` step with the mean gradient over all samples, the others with the
    worker's own from the mean of all parameters."""
    loaded = [loading.load(job) for _ in range(WORKERS)]
    workers = [dict(each.model.named_parameters()) for each in loaded]
    for t in range(STEPS):
        ids = step_samples(job.run.seed, t, samples=len(loaded[0].corpus.train), size=job.batch.size)
        part = 4
        for i, each in enumerate(loaded):
            each.model.zero_grad()
            loss, weight = each.loss(each.model, each.corpus.train.batch(ids[i * part : (i + 1) * part]))
            (loss / float(weight)).backward()
        with torch.no_grad():
            for name in workers[0]:
                mean = torch.stack([params[name] for params in workers]).mean(0)
                gradients = torch.stack([p.grad for params in workers if (p := params[name]).grad is not None])
                common = gradients.mean(0)
                for params, own in zip(workers, gradients, strict=True):
                    params[name].copy_(mean - LR * (common if name in summed else own))
    return [{name: p.detach() for name, p in params.items()} for params in workers]


def grouped(plan: Plan, summed: set[str]) -> Plan:
    """`plan` with all-reduce for the blocks that hold `summed`, and gossip for the others."""
    apart = {block.name: any(piece.name in summed for piece in block.slices) for block in plan.blocks}
    first, others = (tuple(name for name, actual in apart.items() if actual == wanted) for wanted in (True, False))
    gossip = Sync(blocks=others, mixing={"name": "gossip"}, topology="complete")
    return replace(plan, sync=(Sync(blocks=first, mixing="all-reduce", topology=None), gossip))


def test_a_job_names_the_mixing_of_some_parameters(make_job: Callable[..., Job]) -> None:
    job = make_job(
        "model.args={vocab=256, layers=1, width=16, heads=2, dropout=0.0}",
        f"optimizer={{name='sgd', lr={LR}}}",
        "schedule={name='constant', warmup=0}",
        "batch.size=12",
        "mixing={name='gossip', topology='complete', group=[{parameters='embed.*', name='all-reduce'}]}",
        "run.precision='float64'",
        f"run.steps={STEPS}",
    )
    plan = planning.plan(job, clusters.local(WORKERS))
    assert [(sync.mixing, sync.topology) for sync in plan.sync] == [("all-reduce", None), ("gossip", "complete")]
    held = {block.name: {piece.name for piece in block.slices} for block in plan.blocks}
    summed = {name for block in plan.sync[0].blocks for name in held[block]}
    assert summed == {"embed.weight"}
    actual = trained(job, plan, WORKERS, STEPS)
    for peer, expected in zip(sorted(actual), by_definition(job, summed), strict=True):
        assert largest_difference({peer: actual[peer]}, expected) < 1e-12


def test_predictions_compare_mixings_beside_the_groups(make_job: Callable[..., Job]) -> None:
    job = make_job("mixing.group=[{parameters='embed.*', name='direct-all-reduce'}]")
    cluster = clusters.local(WORKERS)
    actual = forecasts_of(job, cluster, planning.plan(job, cluster), wanted=Wanted(mixings=["all-reduce", "local-sgd"]))
    assert [each.choice.mixing for each in actual.all if each.source == "rehearsal"] == ["all-reduce", "local-sgd"]
    assert not actual.refused


def test_groups_have_options_of_their_own_and_survive_a_dump(make_job: Callable[..., Job], tmp_path: Path) -> None:
    group = (
        "[{parameters='embed.*', name='local-sgd', period=3}, {parameters='*norm*', name='gossip', topology='ring'}]"
    )
    job = make_job("mixing={name='gossip', topology='complete', codec='int8'}", f"mixing.group={group}")
    plan = planning.plan(job, clusters.local(WORKERS))
    assert [(sync.mixing, sync.topology) for sync in plan.sync] == [
        ({"name": "local-sgd", "period": 3}, None),
        ("gossip", "ring"),
        ({"name": "gossip", "codec": "int8/256"}, "complete"),
    ]
    kept = tmp_path / "job.toml"
    kept.write_text(dump(job))
    assert load(kept) == job
    assert planning.plan(load(kept), clusters.local(WORKERS)).digest() == plan.digest()


@pytest.mark.parametrize(
    ("group", "expected"),
    [
        ("{parameters='embd.*', name='none'}", r"group\[0\].parameters: no trainable parameter has such a name"),
        ("{parameters='*', name='none'}", "mixing.name: its groups leave no parameter to it"),
        ("{parameters='embed.*', name='oscars'}", r"group\[0\].name: it lets workers skip steps"),
        ("{parameters='embed.*', name='gossip'}", r"group\[0\].topology: gossip needs a topology"),
        ("{parameters='embed.*', name='local-sgd', periode=3}", r"group\[0\].periode: unknown key"),
        (
            "{parameters='embed.*', name='none'}, {parameters='embed.w*', name='none'}",
            "earlier groups already match all",
        ),
    ],
)
def test_invalid_groups_are_refused(make_job: Callable[..., Job], group: str, expected: str) -> None:
    with pytest.raises(UserError, match=expected):
        planning.plan(make_job(f"mixing.group=[{group}]"), clusters.local(WORKERS))


def test_an_embedding_is_summed_and_the_rest_gossips(make_job: Callable[..., Job]) -> None:
    job = make_job(
        "model.args={vocab=256, layers=1, width=16, heads=2, dropout=0.0}",
        f"optimizer={{name='sgd', lr={LR}}}",
        "schedule={name='constant', warmup=0}",
        "batch.size=12",
        "mixing.bucket='1 B'",
        "run.precision='float64'",
        f"run.steps={STEPS}",
    )
    plan = planning.plan(job, clusters.local(WORKERS))
    summed = {piece.name for block in plan.blocks for piece in block.slices if "embed" in piece.name}
    assert 0 < len(summed) < len(plan.blocks)
    actual = trained(job, grouped(plan, summed), WORKERS, STEPS)
    for peer, expected in zip(sorted(actual), by_definition(job, summed), strict=True):
        assert largest_difference({peer: actual[peer]}, expected) < 1e-12
    first, *others = (actual[peer] for peer in sorted(actual))
    for other in others:
        assert {name for name in summed if not torch.equal(first[name], other[name])} == set()
        assert any(not torch.equal(first[name], other[name]) for name in first.keys() - summed)
