"""The check of lossy codecs before training, against transformers with the codec applied by a hook."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch

import miniature
from runtime.worker.networks import bigram
from shoal import cluster as clusters
from shoal.compress import _noise, parse
from shoal.core import loading
from shoal.job import load
from shoal.planners import planning
from shoal.runtime.hooks import codec_check
from shoal.runtime.step.evaluate import held_out_loss
from shoal.runtime.step.pipeline import Pipeline
from shoal.runtime.worker import Report
from shoal.simulation.jobs import Rehearsal, rehearse

pytestmark = pytest.mark.system

CUT = 'plan={name="manual", devices=["pc-0", "pc-1"], cuts=["base_model.model.model.layers.1"]}'
CHEAP = ('plan.execution="modules"', 'model.adapt.targets=["v_proj"]')


@pytest.fixture(scope="module")
def job(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return miniature.write_job(tmp_path_factory.mktemp("pretrained"), outliers=True)


def run(path: Path, *overrides: str, open: bool = False) -> tuple[list[dict[str, Any]], Rehearsal]:
    """What the run reports about compression, and the run."""
    job = load(path, [CUT, *CHEAP, *overrides])
    cluster = clusters.load(path.with_name("cluster.toml"))
    reports: list[Report] = []
    done = rehearse(job, cluster, planning.plan(job, cluster), tell=reports.append, open=open).or_raise()
    return [report.fields for report in reports if report.kind == "compression"], done


def reference(path: Path, name: str, *, train: bool = False, samples: int = 2) -> float:
    import transformers

    model = transformers.AutoModelForCausalLM.from_pretrained(path.with_name("model"))
    codec = parse(name)
    model.model.layers[1].register_forward_pre_hook(lambda _, x: (codec.decode(codec.encode(x[0]), x[0]), *x[1:]))
    corpus = loading.load_corpus(load(path, ["data.held_out=0.0"] * train))
    inputs, targets = (corpus.train if train else corpus.held_out).batch(range(samples))
    with torch.no_grad():
        return float(torch.nn.functional.cross_entropy(model(inputs).logits.flatten(0, 1), targets.flatten()))


@pytest.mark.parametrize(
    ("table", "codec", "harmful"),
    [
        ("{}", "rotated/8", False),
        ('{name="int4"}', "int4/256", True),
        ('{name="top-k", ratio=0.05, select="micro-batch"}', "top-k/0.05", True),
    ],
)
def test_both_losses_are_reported(job: Path, table: str, codec: str, harmful: bool) -> None:
    (report,), _ = run(job, f"compress={table}")
    samples = 4 if table == "{}" else 2  # a codec that may be replaced is checked on more micro-batches
    assert report["exact"] == pytest.approx(reference(job, "none", samples=samples), rel=1e-4)
    assert report["compressed"] == pytest.approx(reference(job, codec, samples=samples), rel=1e-3)
    assert f"{report['exact']:.4f} exact, {report['compressed']:.4f} with {codec}" in report["text"]
    assert report["harmful"] == ("warning" in report["text"]) == ('name = "rotated"' in report["text"]) == harmful


def test_by_default_a_codec_that_harms_the_loss_is_not_used(job: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    exact = run(job, "compress.name=none")[1]
    monkeypatch.setattr(codec_check, "HARMFUL_SHARE", 0.0)
    monkeypatch.setattr(codec_check, "HARMFUL_LOSS", 0.0)
    monkeypatch.setattr(_noise, "MOST_NOISE", 0.0)
    reports, checked = run(job)
    assert not reports
    assert [each.digest for each in checked.outcomes.values()] == [each.digest for each in exact.outcomes.values()]


def test_the_check_uses_training_data_without_held_out_data(job: Path) -> None:
    (report,), _ = run(job, "data.held_out=0.0", "compress.name=int4")
    assert report["exact"] == pytest.approx(reference(job, "none", train=True), rel=1e-4)
    assert report["compressed"] == pytest.approx(reference(job, "int4", train=True), rel=1e-3)


def test_exact_activations_need_no_check(job: Path) -> None:
    assert run(job, 'compress={name="none", gradients="int4"}')[0] == []


def test_the_check_changes_no_weight_and_costs_one_compressed_message(
    job: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    random = ('compress={name="int8", rounding="random"}', "model.adapt.dropout=0.3")
    report, checked = run(job, *random)
    monkeypatch.setattr("shoal.runtime.worker.worker.lossy_activation_codecs", lambda plan: [])
    untold, unchecked = run(job, *random)
    assert (len(report), untold) == (1, [])
    for peer, outcome in checked.outcomes.items():
        assert (outcome.digest, outcome.eval_loss) == (
            unchecked.outcomes[peer].digest,
            unchecked.outcomes[peer].eval_loss,
        )
    extra = checked.outcomes["pc-0"].sent_bytes - unchecked.outcomes["pc-0"].sent_bytes
    assert parse("int8").nbytes(2 * 32 * 64, 4) <= extra < 2 * 32 * 64 * 4


@pytest.mark.parametrize(
    ("plan", "time_share"),
    [
        ('plan={name="manual", devices=["pc-0", "pc-1"], cuts=["blocks.1"]}', 0.25),
        ('plan={name="manual", devices=["pc-0", "pc-1", "pc-0"], cuts=["blocks.0", "blocks.1"]}', 4 / 32),
    ],
    ids=["a tied parameter travels", "batches return to the first device"],
)
def test_compact_evaluations_take_a_fraction_of_the_time(
    job: Path, monkeypatch: pytest.MonkeyPatch, plan: str, time_share: float
) -> None:
    """A share of 4/32 is less than the bytes alone explain: it needs batches that overlap."""
    seconds: list[float] = []

    async def timed(pipeline: Pipeline, *arguments: Any) -> tuple[float, float]:
        began = pipeline.world.now()
        result = await held_out_loss(pipeline, *arguments)
        if result[1]:
            seconds.append(pipeline.world.now() - began)
        return result

    monkeypatch.setattr("shoal.runtime.step.trainer.held_out_loss", timed)
    settings = (bigram(layers=2, width=64), plan, "run.steps=1", "run.eval_batches=12", "compress.name=auto")
    exact, compact = (run(job, *settings, f"compress.compact={value}")[1] for value in ("false", "true"))
    assert compact.outcomes["pc-0"].eval_loss == pytest.approx(exact.outcomes["pc-0"].eval_loss, abs=0.01)
    assert seconds[1] < time_share * seconds[0]


def test_a_compact_pool_with_redundant_stages_checks_its_codecs(job: Path) -> None:
    settings = (bigram(layers=2, width=64, tied=False), 'plan={name="pools", schedule="gpipe"}')
    reports, done = run(job, *settings, 'compress={name="auto", compact=true}', open=True)
    assert reports and all(each["codecs"] == ["standardised/4"] and not each["harmful"] for each in reports)
    assert {outcome.step for outcome in done.outcomes.values()} == {2}


def test_an_elastic_run_checks_its_codecs(job: Path) -> None:
    scratch = bigram(layers=2, width=64, tied=False)
    report, done = run(job, scratch, 'plan={name="pools", schedule="gpipe"}', "compress.name=int8", open=True)
    assert report and all(each["exact"] != each["compressed"] and not each["harmful"] for each in report)
    assert {outcome.step for outcome in done.outcomes.values()} == {2}
