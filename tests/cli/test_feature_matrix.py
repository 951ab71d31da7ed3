"""The feature matrix of docs/limits.md, generated from what `shoal train` and `shoal host` accept.

SHOAL_WRITE_DOCS=1, which `make docs` sets, rewrites the page instead of comparing it.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest

from shoal.utils import registry

pytestmark = pytest.mark.system

PAGE = Path(__file__).parents[2] / "docs" / "limits.md"
FEATURES = {
    "data parallelism": ("plan.name=data-parallel",),
    "LoRA": ("model.adapt.name=lora",),
    "[offloading](large-models.md#offload)": ("memory.name=window",),
    "[pipeline](large-models.md#split-the-model-into-a-pipeline)": ("plan.name=even",),
    "pipeline with LoRA": ("plan.name=even", "model.adapt.name=lora"),
    "pipeline with offloading": ("plan.name=even", "memory.name=window"),
    "tensor parallelism": ("plan.name=megatron", "plan.tensor=2"),
    "automatic [planning](large-models.md#choose-a-planner)": ("plan.name=auto",),
    "[redundant stages](large-models.md#redundant-stages)": ("plan.name=pools", "mixing.name=all-reduce"),
    "redundant stages with DiLoCo": ("plan.name=pools", "mixing.name=diloco"),
    "[expert parallelism](large-models.md#spread-experts-over-devices)": ("plan.name=experts",),
    "experts with offloading": ("plan.name=experts", "memory.name=window"),
    "`far-all-reduce`": ("mixing.name=far-all-reduce",),
    "`hierarchical`": ("mixing.name=hierarchical", "mixing.topology=complete"),
    "[fast links](reference/runs.md#fast-links)": ("run.fast_links=always",),
    "Gloo or NCCL between all workers": ("run.collective=engine",),
}
MIXTURE = ["model.factory=shoal.models.mixture_gpt:MixtureGPT", "model.args.grid=[2, 2]"]
Refusal = Callable[[str, Sequence[str]], str | None]


@pytest.fixture
def refusal(shoal: Callable[..., Any], tiny_job: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Refusal:
    """Run a command up to the point where it would start workers: its error message, or None if it got there."""
    launched: list[object] = []

    def launch(prepared: object, *_: object, **__: object) -> int:
        launched.append(prepared)
        return 0

    monkeypatch.setattr("shoal.processes.forkserver.ForkServer.start", lambda *_: None)
    monkeypatch.setattr("shoal.launcher.internal.running.in_processes", launch)
    monkeypatch.setattr("shoal.launcher.internal.elastic.in_open_run", launch)
    monkeypatch.setattr("shoal.launcher.relay_consent.is_behind_router", lambda: False)
    for name in ("CONFIG", "CACHE", "STATE"):
        monkeypatch.setenv(f"XDG_{name}_HOME", str(tmp_path / name.lower()))

    def run(command: str, settings: Sequence[str]) -> str | None:
        launched.clear()
        model = ["model.args.heads=2", *(MIXTURE if "plan.name=experts" in settings else [])]
        flags = [word for setting in (*model, *settings) for word in ("--set", setting)]
        ran = shoal(command, tiny_job, "--workers", 2, *flags)
        assert (ran.status, len(launched)) in ((0, 1), (2, 0)), ran.err
        return None if launched else ran.err

    return run


def check_page(pattern: str, generated: str) -> None:
    page = PAGE.read_text(encoding="utf-8")
    (written,) = re.findall(pattern, page, re.MULTILINE)
    if os.environ.get("SHOAL_WRITE_DOCS"):
        PAGE.write_text(page.replace(written, generated), encoding="utf-8")
    else:
        assert written == generated


def listed(errors: dict[str, str | None], key: str) -> str:
    """The names that were refused, each because of `key`."""
    refused = {name: error for name, error in errors.items() if error is not None}
    assert {name: error for name, error in refused.items() if key not in error} == {}
    return ", ".join(f"`{name}`" for name in refused) or "none"


def test_the_page_says_what_the_commands_accept(refusal: Refusal) -> None:
    accepted = []
    rows = ["| feature | settings | refused by |", "|---|---|---|"]
    for feature, settings in FEATURES.items():
        errors = [refusal(command, settings) for command in ("train", "host")]
        assert all(any(s.partition("=")[0] in error for s in settings) for error in errors if error is not None), errors
        refusing = [
            f"`shoal {name}`" for name, error in zip(("train", "host"), errors, strict=True) if error is not None
        ]
        if refusing:
            rows.append(f"| {feature} | {' '.join(f'`{s}`' for s in settings)} | {', '.join(refusing)} |")
        else:
            accepted.append(feature)
    start = "`shoal train` and `shoal host` both accept: "
    check_page(f"^{start}.*$", f"{start}{', '.join(accepted)}.")
    check_page(r"^\| feature \| settings .*\n(?:\|.*\n)*", "\n".join(rows) + "\n")


def test_the_page_lists_the_planners_that_host_refuses(refusal: Refusal) -> None:
    required = {"manual": ['plan.devices=["a", "b"]']}
    errors = {
        name: refusal("host", [f"plan.name={name}", *required.get(name, [])]) for name in registry.names("planners")
    }
    start = "Planners that `shoal host` refuses: "
    check_page(f"^{start}.*$", f"{start}{listed(errors, 'plan.name')}.")


def test_the_page_lists_the_synchronisation_algorithms_that_host_refuses(refusal: Refusal) -> None:
    errors: dict[str, str | None] = {}
    for name in sorted({*registry.names("mixing")} - {"feddtl"}):  # which has its own model and data
        errors[name] = error = refusal("host", [f"mixing.name={name}"])
        if error is not None and "needs a topology" in error:
            errors[name] = refusal("host", [f"mixing.name={name}", "mixing.topology=complete"])
    start = "Synchronisation algorithms that `shoal host` refuses with the default optimizer: "
    check_page(f"^{start}.*$", f"{start}{listed(errors, 'optimizer')}.")
