"""Measures what inexact methods cost in loss, for `shoal/mixing/pricing/loss_costs.toml`. Losses do not depend on the
load.

    python benchmarks/claims/loss_costs.py all-weights members=8,period=8 members=2,period=32,steps=128 --keep DIR
    python benchmarks/claims/loss_costs.py adapters members=8,period=8,momentum=0 members=32,period=4,stride=2
    python benchmarks/claims/loss_costs.py adapters stride=4 members=4,codec=int8,late=1 cuts=3,codec=rotated/4

Shoal's own workers train a GPT of 0.1 M parameters in the simulator. With `all-weights` it learns Python's source from
scratch with Muon, in steps of 2,048 tokens. With `adapters`, LoRA and AdamW then teach it Python's help texts, in steps
of 512 tokens. A row has the fields of `Case`, and the learning rate that is best for one machine.

A row's *cost* is its steps, divided by those in which one machine reaches the same held-out loss at that rate. It is
printed as a line of the table, beside today's price. Every run has a process of its own, and those that `--keep` has
are not repeated. In 512 steps, a row takes about ten seconds of one core for each member.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import math
import tempfile
from collections.abc import Mapping
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, replace
from itertools import pairwise
from multiprocessing import get_context
from pathlib import Path
from pydoc_data.topics import topics

from pydantic import TypeAdapter, ValidationError
from rows import Row, job_of, run

from shoal.export.export import export, newest
from shoal.mixing.deltas.group_rule import SMALLEST_GROUP, outer_momentum
from shoal.mixing.pricing.loss_costs import steps_per_exact_step

STEPS = 512
WARM_UP_SHARE = 0.05
HALVINGS = 3
GPT = Row(mixing="", workers=1, steps=STEPS).having("model.args={layers=2, width=64, heads=4}", "data.sequence=32")
CUTS = ("blocks.0", "blocks.1", "norm")
GRADIENT_CODECS: dict[str, str] = dict.fromkeys(("rotated/6", "standardised/6", "standardised/4"), "rotated/4")
"""The codec of activations → the one that Shoal pairs with it, if that is another."""


@dataclass(frozen=True, kw_only=True)
class Miniature:
    """One machine's job, the samples of its step, and the learning rates that are tried."""

    row: Row
    layer_prefix: str = ""
    batch: int
    rates: tuple[float, ...]

    def job(self, steps: int, rate: float, stride: int = 1) -> Row:
        batch = stride * self.batch
        warm_up = math.ceil(WARM_UP_SHARE * steps / stride)
        settings = (f"batch={{size={batch}, micro={batch}}}", f"run.eval_batches={2048 // batch}")
        return replace(self.row, steps=steps // stride, rate=rate).having(*settings, f"schedule.warmup={warm_up}")


ALL_WEIGHTS = Miniature(row=replace(GPT, optimizer='name="muon", clip=1.0'), batch=64, rates=(0.006, 0.012, 0.024))


@dataclass(frozen=True, kw_only=True)
class Case:
    """A row of the table.

    Args:
        period: of streamed deltas; 0 for summed gradients.
        momentum: of the outer step; by default the group rule's.
        stride: the job's steps that the members take at once.
        codec: of the summed gradients, or of the activations if there are `cuts`.
        gradients: the codec of the gradients at those; by default the one that Shoal pairs with `codec`.
    """

    __pydantic_config__ = {"extra": "forbid"}  # noqa: RUF012

    members: int = 1
    period: int = 0
    steps: int = STEPS
    momentum: float | None = None
    stride: int = 1
    codec: str = "none"
    late: bool = False
    cuts: int = 0
    gradients: str = ""

    @property
    def options(self) -> dict[str, object]:
        """Those of `adaptive`."""
        if not self.period:
            return {"codec": self.codec, "late": self.late}
        momentum = self.momentum
        if momentum is None and self.members >= SMALLEST_GROUP:
            rounds = self.steps / self.stride / self.period
            momentum = outer_momentum(members=self.members, period=self.period, rounds=rounds)
        return {"period": self.period, "momentum": momentum or 0.0}

    def row(self, miniature: Miniature, rate: float) -> Row:
        row = miniature.job(self.steps, rate, self.stride)
        if not self.cuts:
            return replace(row, workers=self.members, mixing=fields_text({"name": "adaptive", **self.options}))
        name, bits = self.codec.split("/")
        gradients = self.gradients or GRADIENT_CODECS.get(self.codec, self.codec)
        table = {"name": name, "bits": int(bits), "gradients": gradients}
        devices = [f"a-{number}" for number in range(len(CUTS) + 1)]
        plan = {"name": "manual", "devices": devices, "cuts": [miniature.layer_prefix + cut for cut in CUTS]}
        stages = replace(row, workers=len(devices))
        return stages.having(f"plan={{{fields_text(plan)}}}", f"compress={{{fields_text(table)}}}")

    def line(self, cost: float, *, all_weights: bool) -> str:
        if self.cuts:
            return f"{{ {fields_text({'codec': self.codec, 'cuts': self.cuts, 'cost': round(cost, 3)})} }},"
        settings = {"members": self.members, "steps": self.steps, "stride": self.stride}
        price = steps_per_exact_step(self.options, **settings, all_weights=all_weights)
        return f"{{ {fields_text({**settings, **self.options, 'cost': round(cost, 2)})} }},  # price {price:.2f}"


def fields_text(fields: Mapping[str, object]) -> str:
    """The inside of an inline TOML table."""
    return ", ".join(f"{key} = {json.dumps(value)}" for key, value in fields.items())


def case_of(text: str) -> Case:
    fields = {key: value for key, _, value in (field.partition("=") for field in text.split(","))}
    try:
        case = TypeAdapter(Case).validate_python(fields)
    except ValidationError as error:
        raise argparse.ArgumentTypeError(f"{text}: {error.errors()[0]['msg']}") from None
    if case.cuts not in (0, len(CUTS)):
        raise argparse.ArgumentTypeError(f"{text}: the miniature has {len(CUTS)} cuts")
    return case


@dataclass(frozen=True)
class Baseline:
    """One machine's loss for each length of a run, at its best `rate` for the longest."""

    losses: Mapping[int, float]
    rate: float

    def steps_to(self, loss: float) -> float:
        """Interpolated in the logarithm of the steps, and extrapolated at both ends."""
        segments = list(pairwise(sorted(self.losses.items())))
        (fewer, higher), (more, lower) = next((each for each in segments if loss >= each[1][1]), segments[-1])
        return fewer * (more / fewer) ** ((higher - loss) / (higher - lower))


def final_loss(row: Row) -> float:
    """Through the codecs at the cuts, or without them, whichever is higher."""
    result = run(row)
    return max(result.loss, result.compressed_losses[-1][1])


@dataclass(frozen=True)
class Runs:
    """The losses of runs, which are kept in a `folder`."""

    folder: Path

    def loss(self, row: Row) -> float:
        file = self.folder / f"{hashlib.sha256(repr(row).encode()).hexdigest()[:16]}.json"
        if not file.exists():
            context = get_context("forkserver")
            context.set_forkserver_preload(["torch._dynamo", "rows"])
            with ProcessPoolExecutor(1, context) as process:
                loss = process.submit(final_loss, row).result()
            file.write_text(json.dumps({"loss": loss, "row": repr(row)}))
        return json.loads(file.read_text())["loss"]

    def baseline(self, miniature: Miniature, steps: int) -> Baseline:
        rate = min(miniature.rates, key=lambda rate: self.loss(miniature.job(steps, rate)))
        lengths = [steps >> halvings for halvings in range(HALVINGS + 1)]
        return Baseline({length: self.loss(miniature.job(length, rate)) for length in lengths}, rate)


def adapters(folder: Path) -> Miniature:
    """The miniature for LoRA. Its pretrained weights and its text are written to `folder`."""
    text = folder / "topics.txt"
    text.write_text("\n\n".join(topics[name] for name in sorted(topics)), encoding="utf-8")
    weights = folder / "base" / "model.safetensors"
    if not weights.exists():
        row = ALL_WEIGHTS.job(STEPS, ALL_WEIGHTS.rates[1])
        run(row, folder=folder / "pretraining")
        export(job_of(row), newest(folder / "pretraining" / "checkpoints", None), weights.parent)
    row = replace(GPT, optimizer='name="adamw", weight_decay=0.0, clip=1.0').having(
        f"model.weights={json.dumps(str(weights))}",
        'model.adapt={name="lora", rank=16, average="plain"}',
        f'data={{source="files", files=[{json.dumps(str(text))}], sequence=32}}',
    )
    return Miniature(row=row, layer_prefix="base_model.model.", batch=16, rates=(0.005, 0.01, 0.02))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("trained", choices=("all-weights", "adapters"))
    parser.add_argument("cases", nargs="+", type=case_of, metavar="ROW", help="such as members=8,period=16")
    parser.add_argument("--keep", type=Path, help="a folder for the losses; empty it after a change of the method")
    options = parser.parse_args()
    all_weights = options.trained == "all-weights"
    with tempfile.TemporaryDirectory() as scratch:
        runs = Runs((options.keep or Path(scratch)).resolve())
        runs.folder.mkdir(parents=True, exist_ok=True)
        miniature = ALL_WEIGHTS if all_weights else adapters(runs.folder)
        for case in options.cases:
            baseline = runs.baseline(miniature, case.steps)
            loss = runs.loss(case.row(miniature, baseline.rate))
            line = case.line(case.steps / baseline.steps_to(loss), all_weights=all_weights)
            print(f"{line}  # loss {loss:.3f}; alone {baseline.losses[case.steps]:.3f} at {baseline.rate}", flush=True)


if __name__ == "__main__":
    main()
