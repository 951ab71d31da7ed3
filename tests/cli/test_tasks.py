"""Each task through the command line, against transformers: losses, accuracies, gradients, resuming and the export."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch

from shoal import job as jobs
from shoal.core import loading
from shoal.job.stored import load_stored
from task_jobs import CASES, PAIRS, labelled_oracle, write_records

pytestmark = pytest.mark.system

RATE = 0.1
SGD = {"optimizer__name": "sgd", "optimizer__lr": RATE, "schedule__name": "constant", "compress__name": "none"}


def combinations() -> list[Any]:
    """The system tier has each case in stages, and the main ones data parallel, with and without an adapter."""
    every = [(name, plan, adapt) for name in CASES for plan in ("data-parallel", "even") for adapt in ("none", "lora")]
    stages = {"texts": "lora", "text pairs": "none", "images": "none", "masked": "none", "bart": "none"}
    whole = {"texts": "none", "images": "lora", "masked": "lora", "t5": "none", "dpo": "lora"}
    chosen = {(name, "even", stages.get(name, "lora")) for name in CASES}
    chosen |= {(name, "data-parallel", adapt) for name, adapt in whole.items()}
    impossible = (("dpo", "none"), ("convolutions", "none"))  # batch statistics depend on the micro-batches
    possible = [each for each in every if each[::2] not in impossible]
    return [pytest.param(*each, marks=() if each in chosen else pytest.mark.slow) for each in possible]


@pytest.mark.parametrize(("name", "plan", "adapt"), combinations())
def test_two_workers_train_what_transformers_trains(
    shoal: Callable[..., Any], tmp_path: Path, name: str, plan: str, adapt: str
) -> None:
    case = CASES[name]
    folder = tmp_path / "runs/job-virtual/1"
    layers = 2 if plan == "even" else 1
    file = case.write(tmp_path, layers=layers, plan__name=plan, model__adapt__name=adapt, run__sample=0, **SGD)
    for more in ((), ("--resume", "--steps", 2)):
        ran = shoal("simulate", file, "--workers", 2, "--runs", tmp_path / "runs", "--json", *more)
        assert ran.status == 0, ran.err
    assert load_stored(folder / "job.toml").model.task == case.task
    assert len(json.loads((folder / "plan.json").read_text())["routes"]) == (1 if plan == "even" else 2)

    model: Any = loading.load(jobs.load(file, ['model.kernels="plain"'])).model
    optimizer = torch.optim.SGD(model.parameters(), RATE)
    reports = [json.loads(line) for line in (folder / "metrics.jsonl").read_text().splitlines()]
    assert [report["step"] for report in reports] == [1, 2]
    for report in reports:
        loss, accuracy = case.oracle(model, tmp_path)
        assert report["loss"] == pytest.approx(loss.item(), abs=1e-5)
        assert report.get("accuracy") == pytest.approx(accuracy)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    assert abs(reports[0]["loss"] - reports[1]["loss"]) > 1e-4
    assert json.loads(ran.out.splitlines()[-1])["train_accuracy"] == reports[-1].get("accuracy")

    ran = shoal("export", folder, "--out", tmp_path / "out", *["--merge"] * (adapt == "lora"))
    assert ran.status == 0, ran.err
    wanted = model.merge_and_unload() if adapt == "lora" else model
    exported = type(wanted).from_pretrained(tmp_path / "out")
    torch.testing.assert_close(exported.state_dict(), wanted.state_dict(), atol=1e-5, rtol=0)
    assert (exported.config.id2label, exported.config.label2id) == (wanted.config.id2label, wanted.config.label2id)


def test_held_out_accuracy_is_the_same_whole_and_in_either_kind_of_stages(
    shoal: Callable[..., Any], tmp_path: Path
) -> None:
    file = CASES["text pairs"].write(tmp_path, layers=2, data__validation=["held.jsonl"], **SGD)
    file.write_text(file.read_text().replace("run.steps = 1", "run.epochs = 2"))
    write_records(tmp_path / "held.jsonl", PAIRS[:5])
    model: Any = loading.load(jobs.load(file)).model
    loss, accuracy = labelled_oracle(PAIRS[:5])(model, tmp_path)
    for keys in (['plan.name="data-parallel"'], ['plan.name="even"'], ['plan.name="even"', 'plan.execution="graph"']):
        options = [word for key in keys for word in ("--set", key)]
        ran = shoal("simulate", file, "--workers", 2, "--runs", tmp_path / "runs", "--json", *options)
        assert ran.status == 0, ran.err
        reports = [json.loads(line) for line in ran.out.splitlines()]
        before, after = (report for report in reports if report["kind"] == "eval")
        assert (before["loss"], before["accuracy"]) == pytest.approx((loss.item(), accuracy), abs=1e-5)
        assert 0 < accuracy < 1 and reports[-1]["held_out_accuracy"] == after["accuracy"]
        assert reports[-1]["step"] == 2
