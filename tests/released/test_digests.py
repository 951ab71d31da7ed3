"""Every mixing, codec, schedule and planner does what it did when it was recorded.

``digests.json`` holds the parameters, losses and bytes of small runs. Where the processor's kernels give the recorded
bits, everything is compared to the bit; elsewhere losses and sums of parameters nearly. Bytes are equal everywhere.
``plans.json`` holds plans. `record` says when and how either is written.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from concurrent.futures import Executor
from typing import Any

import pytest

from released import runs
from released.cases import PIPED, PLANNED, WHOLE

RECORDED = json.loads((runs.HERE / "digests.json").read_text())
PLANS = json.loads((runs.HERE / "plans.json").read_text())["plans"]
EXACT = ("digest", "losses", "sums")
"""What depends on the processor."""
NEAR = {"float64": 1e-9, "bfloat16": 3e-2, "float32": 1e-4}
"""Relative tolerances elsewhere, by precision."""

REPEATS = {
    "all-reduce three",
    "all-reduce sign without feedback",
    "direct-all-reduce",
    "gossip ring three",
    "gossip complete int8",
    "gossip fp16 before",
    "hierarchical",
    "hierarchical local-sgd",
    "hierarchical gossip int8",
    "choco",
    "dcd",
    "ecd",
    "deep-squeeze",
    "one-bit-adam int8",
    "pipe-sgd",
    "power-sgd rank 2",
    "unequal shares gossip",
    "two routes choco",
    "two routes local-sgd",
    "two routes fp16",
    "pipeline in float64",
}
"""Other sizes and combinations of what the remaining cases run."""
CASES = [pytest.param(name, marks=[pytest.mark.slow] if name in REPEATS else []) for name in WHOLE | PIPED]

pytestmark = [pytest.mark.system, pytest.mark.xdist_group("released")]  # they share a process


@pytest.mark.parametrize("name", CASES)
def test_runs_compute_as_released(name: str, steady: Executor, exact: Mapping[str, bool]) -> None:
    recorded = RECORDED["cases"][name]
    found = json.loads(json.dumps(steady.submit(runs.run, (WHOLE | PIPED)[name], recorded.get("takes")).result()))
    precision = next((precision for precision in NEAR if precision in name), "float32")
    if exact[precision]:
        assert found == recorded
        return
    near = NEAR[precision]
    assert float.fromhex(found["held_out"]) == pytest.approx(float.fromhex(recorded["held_out"]), rel=near)
    assert list(found["peers"]) == list(recorded["peers"])
    for peer, facts in recorded["peers"].items():
        own = found["peers"][peer]
        assert {k: v for k, v in own.items() if k not in EXACT} == {k: v for k, v in facts.items() if k not in EXACT}
        assert own["sums"] == pytest.approx(facts["sums"], rel=near, abs=near)
        losses = [[float.fromhex(loss) for loss in each["losses"]] for each in (own, facts)]
        assert losses[0] == pytest.approx(losses[1], rel=near)


@pytest.mark.parametrize("name", PLANNED)
def test_planners_plan_as_released(name: str, steady: Executor) -> None:
    differ = list(differences(PLANS[name], steady.submit(runs.plan, PLANNED[name]).result()))
    assert not differ, "\n".join(differ)


def differences(recorded: Any, found: Any, at: str = "plan") -> Iterator[str]:
    """Where two plans differ by more than the order of additions can. What is new in a plan is none."""
    if isinstance(recorded, dict) and isinstance(found, dict):
        for key, value in recorded.items():
            yield from differences(value, found.get(key), f"{at}.{key}")
    elif isinstance(recorded, list) and isinstance(found, list) and len(recorded) == len(found):
        for n, pair in enumerate(zip(recorded, found, strict=True)):
            yield from differences(*pair, f"{at}[{n}]")
    elif isinstance(recorded, float) and found == pytest.approx(recorded, rel=1e-9):
        return
    elif recorded != found:
        yield f"{at}: {recorded} as released, {found} here"
