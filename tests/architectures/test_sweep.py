"""Every causal language model of transformers, with LoRA on 16-bit weights: data parallel and in two stages, a step
equals that of transformers, or the job is refused with the cause listed here and in ``docs/limits.md``."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import soak
from architectures.sweep import assert_equals_transformers, kinds, save_miniature, simulate, write_job
from shoal import job as jobs
from shoal.core.checks import with_checked_model
from shoal.core.graph import fake_tensors
from shoal.errors import Notice
from shoal.models.miniature import NoMiniature

pytestmark = [pytest.mark.system, pytest.mark.xdist_group("architectures")]

VARIED = (
    "bloom",
    "falcon",
    "gemma3_text",
    "gpt2",
    "gpt_oss",
    "lfm2",
    "llama",
    "mamba",
    "opt",
    "phi3",
    "qwen3_5_text",
    "qwen3_moe",
)
"""These are not slow tests."""
WHOLE_ELSEWHERE = ("bloom", "gemma3_text", "gpt_oss", "llama", "opt", "qwen3_5_text", "qwen3_moe")
"""Other tests of this folder compare their data-parallel step with transformers, so CI runs only their stages here."""
REFUSED = {
    "cpmant": "can see the tokens that it is to predict",
    "prophetnet": "depend on the length of the window",
    "xlnet": "can see the tokens that it is to predict",
}
REFUSED_IN_STAGES = {"blt": "it branches on a value of the data"}
NOT_RUN_IN_STAGES = {"inkling2_loop_text": "even its miniature takes minutes to cut"}
WITHOUT_MINIATURE = {
    "gemma3n": "its vision tower needs timm",
    "gemma4_assistant": "it reads another model's keys and values, not tokens",
    "gemma4_unified_assistant": "it reads another model's keys and values, not tokens",
    "musicgen": "it reads several streams of audio codes",
    "musicgen_melody": "it reads several streams of audio codes",
    "reformer": "its axial position embeddings do not shrink",
}


def is_packed(file: Path) -> bool:
    with warnings.catch_warnings(action="ignore", category=Notice):
        return bool(with_checked_model(jobs.load(file)).data.pack)


@pytest.mark.parametrize("kind", [k if k in VARIED else pytest.param(k, marks=pytest.mark.slow) for k in kinds()])
def test_a_step_equals_that_of_transformers(
    shoal: Callable[..., Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    try:
        save_miniature(kind, tmp_path / "model")
    except NoMiniature:
        if kind not in WITHOUT_MINIATURE:
            raise
        pytest.skip(WITHOUT_MINIATURE[kind])
    for plan, refused in (("data-parallel", REFUSED), ("even", REFUSED | REFUSED_IN_STAGES)):
        if plan == "even" and kind in NOT_RUN_IN_STAGES:
            pytest.skip(NOT_RUN_IN_STAGES[kind])
        if plan == "data-parallel" and kind in WHOLE_ELSEWHERE and not soak.thorough:
            continue
        file = write_job(tmp_path, model__adapt__name="lora", plan__name=plan)
        if plan == "even" and kind in VARIED and is_packed(file):  # recurrent layers are too slow on fake tensors
            monkeypatch.setattr(fake_tensors, "LARGE_BYTES", 0)  # plan the stages from shapes, as for a large model
        step = simulate(shoal, file)
        if kind in refused:
            assert step.run is None and refused[kind] in step.messages
        else:
            assert_equals_transformers(step)


def test_the_exceptions_are_architectures_of_transformers() -> None:
    assert {*VARIED, *REFUSED, *REFUSED_IN_STAGES, *NOT_RUN_IN_STAGES, *WITHOUT_MINIATURE} <= {*kinds()}


def test_the_manual_lists_exactly_the_refused_architectures() -> None:
    page = (Path(__file__).parents[2] / "docs" / "limits.md").read_text(encoding="utf-8")
    section = page.partition("## Architectures")[2].partition("\n## ")[0]
    assert {kind for kind in kinds() if f"`{kind}`" in section} == {*REFUSED, *REFUSED_IN_STAGES}
