"""What a person reads of the GPUs that a run uses; no GPU is needed."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from architectures.sweep import save_miniature, simulate, write_job
from shoal.devices import hardware
from shoal.export import export
from shoal.inference.local_model import LocalModel
from shoal.launcher.internal import opening
from shoal.models import weight_files
from shoal.models.generation.decoding import Prompt
from shoal.preparation import slots
from shoal.preparation.prepare import prepare
from shoal.utils import cgroups

pytestmark = pytest.mark.system


@pytest.mark.parametrize(
    ("gpus", "workers", "said"),
    [
        (0, None, "1 thread per worker, on the CPU"),
        (1, None, "1 thread per worker, 1 GPU (T4)"),
        (3, None, "1 thread per worker, 3 GPUs (T4)"),
        (3, 2, "1 thread per worker, 2 GPUs (T4)"),
        (1, 4, "1 thread per worker, 4 workers share 1 GPU (T4)"),
    ],
)
def test_a_run_says_which_gpus_it_uses(
    tiny_job: Path, monkeypatch: pytest.MonkeyPatch, gpus: int, workers: int | None, said: str
) -> None:
    monkeypatch.setattr(slots, "gpus", lambda: tuple(slots.GpuInfo(f"GPU-{n}", 16e9, model="T4") for n in range(gpus)))
    assert opening.opening_lines(prepare(tiny_job, workers=workers), real=True)[0].endswith(said)


def test_a_run_says_why_it_uses_no_gpu(tiny_job: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(opening, "unused_gpu", lambda: ("the driver is too old", "update it"))
    assert opening.opening_lines(prepare(tiny_job), real=True)[0].endswith("on the CPU (the driver is too old)")


def test_a_model_that_answers_on_a_gpu_is_not_widened(
    shoal: Callable[..., Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    save_miniature("llama", tmp_path / "model")
    step = simulate(shoal, write_job(tmp_path, model__adapt__name="lora"))
    assert step.run is not None
    saved = export.newest(step.run / "checkpoints", None)
    monkeypatch.setattr(LocalModel, "_load", lambda self, model: model)
    widened_bytes = weight_files.nbytes(LocalModel(step.job, saved).model.parameters())
    monkeypatch.setattr(hardware, "gpus", lambda: (hardware.GpuInfo("small", widened_bytes),))
    assert LocalModel(step.job, saved).device.type == "cuda"


@pytest.mark.parametrize("adapter", ["lora", "none"])
def test_the_base_model_is_no_second_copy_of_weights_that_fit_only_once(
    shoal: Callable[..., Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, adapter: str
) -> None:
    save_miniature("llama", tmp_path / "model")
    step = simulate(shoal, write_job(tmp_path, model__adapt__name=adapter))
    assert step.run is not None
    saved = export.newest(step.run / "checkpoints", None)
    prompts = [Prompt(ids=(5, 6, 7), max_tokens=3, context=16, base=base) for base in (True, False)]
    roomy = LocalModel(step.job, saved)
    expected = [[*roomy([prompt])] for prompt in prompts]
    monkeypatch.setattr(cgroups, "memory_bytes", lambda: 1.5 * weight_files.nbytes(roomy.model.parameters()))
    local = LocalModel(step.job, saved)
    trained = weakref.ref(local.model.get_input_embeddings().weight)  # type: ignore[operator]
    initial = local.initial.get_input_embeddings().weight  # type: ignore[operator]
    assert trained() is (initial if adapter == "lora" else None)
    assert [[*local([prompt])] for prompt in prompts] == expected
