"""Trains a miniature with LoRA for one step, exports it, and loads each export as a reader of its card would."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from contextlib import chdir
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import torch

from architectures.sweep import RECORDS, Step, plain_loss, simulate, write_job
from shoal.devices import kernels
from shoal.models import hugging_face

Shoal = Callable[..., Any]
LORA = {"model__adapt__name": "lora", "optimizer__name": "adamw", "optimizer__lr": 0.01}
"""The first step of AdamW has the same size in every architecture."""
KINDS = {"adapter": (), "merged": ("--merge", "--dtype", "float32")}
TOLERANCE = 1e-4
"""Of the loss."""


@dataclass(frozen=True)
class Export:
    folder: Path
    check: dict[str, Any]
    messages: str

    def settings(self, name: str = "config.json") -> dict[str, Any]:
        return json.loads((self.folder / name).read_text())

    @property
    def code(self) -> str:
        (code,) = re.findall(r"^```python\n(.*?)^```$", (self.folder / "README.md").read_text(), re.M | re.S)
        return code

    def load(self, dtype: str = "float32") -> Any:
        """The model that the card's code makes in this `dtype`."""
        variables: dict[str, Any] = {}
        with chdir(self.folder), hugging_face.loading_locally(), kernels.peft_without_bitsandbytes():
            exec(self.code.replace('dtype="auto"', f'dtype="{dtype}"'), variables)
        return variables["model"]

    def loss(self, step: Step) -> float:
        with torch.no_grad():
            return plain_loss(self.load(), step).item()


def export(shoal: Shoal, step: Step, out: Path, *options: str) -> Export:
    assert step.run is not None, step.messages
    ran = shoal("export", step.run, "--out", out, "--json", *options)
    assert ran.status == 0, ran.err
    return Export(out, json.loads(ran.out).get("check", {}), ran.err)


def train(shoal: Shoal, folder: Path, **keys: Any) -> Step:
    """A step on the model in ``folder / "model"``, after which the run evaluates the same records."""
    (folder / "again.jsonl").write_text("".join(json.dumps(record) + "\n" for record in RECORDS))
    file = write_job(folder, data__validation=["again.jsonl"], run__eval_every=1, **keys)
    return simulate(shoal, file, "--workers", "1")


def scored_loss(step: Step) -> float:
    """The loss that the run has reported for its trained model."""
    assert step.run is not None, step.messages
    rows = map(json.loads, (step.run / "metrics.jsonl").read_text().splitlines())
    return next(row["loss"] for row in rows if row["kind"] == "eval" and row["step"] == 1)


def is_telling(step: Step) -> bool:
    """Whether the step has changed the loss enough to tell an export from the base model."""
    return abs(scored_loss(step) - step.loss) > 10 * TOLERANCE * step.loss


def assert_reloads(shoal: Shoal, step: Step, kind: str, out: Path) -> None:
    """The export of this kind has the run's loss in transformers, and Shoal's own check agrees."""
    scored = scored_loss(step)
    assert is_telling(step), f"the step has not changed the loss of {scored}"
    exported = export(shoal, step, out, *KINDS[kind])
    loss = exported.loss(step)
    assert loss == pytest.approx(scored, rel=TOLERANCE), f"the loss is {loss}, and the run's {scored}"
    assert exported.check.get("passed"), exported.messages
