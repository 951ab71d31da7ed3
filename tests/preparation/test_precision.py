"""Which precision a run gets where its job names none."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

import forks
from miniatures import miniature
from shoal.devices.hardware import GpuInfo
from shoal.job import Job
from shoal.preparation.precision import own_precision, with_members_precision, with_precision
from shoal.preparation.prepare import prepare, read
from shoal.preparation.slots import Slot, cluster_for
from shoal.processes.processes import launch
from shoal.runtime.step.compute import precision

OLD = Slot(machine="a", local=0, processors=(0,))
NEW = replace(OLD, machine="b", bfloat16=True)
TURING = replace(NEW, gpus=(GpuInfo("t", 8e9),))
AMPERE = replace(OLD, gpus=(GpuInfo("a", 8e9, bfloat16=True),))
PRETRAINED = {"model": {"pretrained": "folder"}}


@pytest.mark.parametrize(
    ("tables", "slots", "wanted"),
    [
        (PRETRAINED, [NEW, NEW], "bfloat16"),
        (PRETRAINED, [AMPERE, NEW], "bfloat16"),
        (PRETRAINED, [NEW, OLD], "float32"),
        (PRETRAINED, [AMPERE, TURING], "auto"),
        ({**PRETRAINED, "plan": {"name": "even"}}, [AMPERE, TURING], "float16"),
        (PRETRAINED, [TURING, NEW], "float32"),
        ({**PRETRAINED, "plan": {"name": "pools"}}, [TURING], "float32"),
        ({}, [TURING], "float32"),
        ({**PRETRAINED, "run": {"precision": "float32"}}, [NEW], "float32"),
        ({}, [NEW], "float32"),
    ],
)
def test_bfloat16_needs_every_device(tables: dict[str, Any], slots: list[Slot], wanted: str) -> None:
    slots = [Slot.from_json(slot.to_json()) for slot in slots]
    assert with_precision(Job.model_validate(tables), cluster_for(slots), slots).run.precision == wanted


@pytest.mark.parametrize(
    ("tables", "wanted"),
    [
        (PRETRAINED, "auto"),
        ({"model": {"pretrained": "folder", "adapt": {"name": "lora"}}, "plan": {"name": "op-fence"}}, "auto"),
        ({**PRETRAINED, "plan": {"name": "op-fence"}}, "float32"),
        ({**PRETRAINED, "run": {"precision": "float32"}}, "float32"),
        ({}, "float32"),
    ],
)
def test_the_members_of_a_hosted_run_choose_for_themselves(tables: dict[str, Any], wanted: str) -> None:
    assert with_members_precision(Job.model_validate(tables)).run.precision == wanted


@pytest.mark.parametrize(
    ("native", "graph", "dtype"), [("1", False, "bfloat16"), ("0", False, "float32"), ("1", True, "float32")]
)
def test_each_member_computes_in_what_its_device_has_natively(
    monkeypatch: pytest.MonkeyPatch, native: str, graph: bool, dtype: str
) -> None:
    monkeypatch.setenv("SHOAL_CPU_BFLOAT16", native)
    with precision(Job.model_validate({"run": {"precision": "auto"}}), torch.device("cpu"), graph=graph):
        assert (torch.ones(2, 2) @ torch.ones(2, 2)).dtype == getattr(torch, dtype)


@pytest.mark.system
def test_a_resumed_run_keeps_its_precision(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    model: Any = miniature("llama", vocab=256)
    model.save_pretrained(tmp_path / "model")
    (tmp_path / "text.txt").write_text("the quick brown fox jumps over the lazy dog\n" * 100)
    job = tmp_path / "job.toml"
    job.write_text(
        'model = { pretrained = "model", adapt.name = "lora" }\nrun.steps = 2\nbatch.size = 2\n'
        'data = { source = "files", files = ["text.txt"], sequence = 16, tokenizer = "bytes" }\n'
    )
    options: dict[str, Any] = {"workers": 1, "runs": tmp_path / "runs"}
    monkeypatch.setenv("SHOAL_CPU_BFLOAT16", "1")
    first = prepare(job, **options)
    assert read(first.folder).job.run.precision == "bfloat16"
    ending = launch(first.folder, first.workers, threads=1, stop_grace=10.0, server=forks.server())
    assert ending.outcomes and not ending.failures
    monkeypatch.setenv("SHOAL_CPU_BFLOAT16", "0")
    assert prepare(job, **options, resume=True, overrides=["run.steps=4"]).job.run.precision == "bfloat16"
    assert prepare(job, **options).job.run.precision == "float32"


@pytest.mark.parametrize("model_type", ["t5", "gemma3_text"])
def test_stages_of_a_model_that_overflows_in_float16_get_float32(tmp_path: Path, model_type: str) -> None:
    (tmp_path / "config.json").write_text(f'{{"model_type": "{model_type}"}}')
    job = Job.model_validate({"model": {"pretrained": str(tmp_path)}, "plan": {"name": "even"}})
    assert with_precision(job, cluster_for([TURING]), [TURING]).run.precision == "float32"


@pytest.mark.parametrize(("model_type", "wanted"), [("t5", "float32"), ("gemma3", "float32"), ("llama", "float16")])
def test_a_gpu_without_bfloat16_gets_float16_unless_the_model_overflows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, model_type: str, wanted: str
) -> None:
    monkeypatch.setattr("shoal.preparation.precision.slots_of", lambda cluster: [TURING])
    (tmp_path / "config.json").write_text(f'{{"model_type": "{model_type}"}}')
    cluster = cluster_for([TURING])
    job = with_precision(Job.model_validate({"model": {"pretrained": str(tmp_path)}}), cluster, [TURING])
    assert own_precision(job, cluster) == wanted
