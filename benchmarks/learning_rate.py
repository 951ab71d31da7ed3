"""How good the default learning rate of `shoal finetune` is for one machine. The load does not affect the figures.

    python benchmarks/learning_rate.py distilbert/distilgpt2 train.jsonl test.jsonl --factors 0.4 2 4 --keep DIR

A row takes about seven minutes of one core, for distilgpt2 and 512 short records of GSM8K.

Each row is one pass of `shoal finetune` over the records, at a multiple of the default rate. One more row takes half of
the steps at the default rate. It gives the other rates' *worth*, the speed-up at equal loss:

    worth = 2 ** ((default loss - loss) / (loss after half of the steps - default loss))

*Unrelated* is the loss on Python's help texts, which the model was not trained on here. A rate does harm if that is
higher than with another rate at the same held-out loss.

Results with one seed, for 48 held-out records. The half pass at 0.004 needs `--epochs 0.5`.

    distilgpt2, 512 records                  SmolLM2-135M-Instruct, 256 records
    rate            steps  loss   unrelated  rate            steps  loss   unrelated
    untrained                     3.631      untrained                     2.938
    0.001           64     1.668  3.909      0.001           32     0.704  2.971
    0.002, default  64     1.538  3.957      0.002, default  16     0.743  2.971
    0.004           32     1.642  3.968      0.002, default  32     0.671  2.998
    0.004           64     1.482  4.125      0.004           32     0.661  3.074
    0.008           64     1.575  4.895

Twice the default is worth 1.21 and 1.10, but forgets more.
"""

from __future__ import annotations

import argparse
import json
import tempfile
import tomllib
from dataclasses import dataclass
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any

import torch
from peft import PeftModel
from transformers import AutoModelForCausalLM, AutoTokenizer
from worth import RECORDS, as_flags, shoal, write_short_records

SETTINGS = ("run.threads=1", "run.sample=0", "run.precision=float32", "run.eval_every=1000000")
UNRELATED_TOPICS = 16
UNRELATED_TOKENS = 192


@dataclass(frozen=True)
class Trials:
    """Runs of `model` on the records in `folder`."""

    model: str
    folder: Path

    def finetune(self, *words: str) -> str:
        data = ("train.jsonl", "--validation", "valid.jsonl")
        return shoal(self.folder, "finetune", self.model, *data, *as_flags(SETTINGS), *words)

    def default_rate(self) -> float:
        self.finetune("--epochs", "1", "--dry-run")
        return tomllib.loads((self.folder / "train.toml").read_text())["optimizer"]["lr"]

    def result(self, rate: float, epochs: float) -> dict[str, Any]:
        """The run's summary, with its unrelated loss. A run that the folder has is not repeated."""
        name = f"rate-{rate:g}-epochs-{epochs:g}"
        file = self.folder / f"{name}.json"
        if not file.exists():
            reports = self.finetune("--epochs", str(epochs), "--set", f"optimizer.lr={rate}", "--runs", name, "--json")
            summary = json.loads(reports.splitlines()[-1])
            adapter = self.folder / name / "adapter"
            shoal(self.folder, "export", summary["folder"], "--out", str(adapter))
            file.write_text(json.dumps({**summary, "unrelated": self.unrelated_loss(adapter)}))
        return json.loads(file.read_text())

    @torch.no_grad()
    def unrelated_loss(self, adapter: Path | None) -> float:
        tokenizer = AutoTokenizer.from_pretrained(self.model)
        model: Any = AutoModelForCausalLM.from_pretrained(self.model, dtype=torch.float32)
        if adapter is not None:
            model = PeftModel.from_pretrained(model, adapter)
        texts = sorted(topics.values(), key=len)[-UNRELATED_TOPICS:]
        rows = tokenizer([" ".join(text.split()) for text in texts], truncation=True, max_length=UNRELATED_TOKENS)
        tokens = torch.tensor(rows["input_ids"])
        return sum(model.eval()(row, labels=row).loss.item() for row in tokens.split(1)) / len(tokens)


def compare(trials: Trials, factors: list[float], epochs: float) -> None:
    default = trials.default_rate()
    loss = trials.result(default, epochs)["held_out_loss"]
    doubling = trials.result(default, epochs / 2)["held_out_loss"] - loss
    print(f"{'rate':>8}{'steps':>7}{'loss':>9}{'worth':>7}{'unrelated':>11}")
    print(f"{'':8}{0:7}{'':16}{trials.unrelated_loss(None):11.3f}")
    for factor, length in [(1.0, epochs), (1.0, epochs / 2), *((factor, epochs) for factor in factors)]:
        result = trials.result(factor * default, length)
        worth = 2 ** ((loss - result["held_out_loss"]) / doubling) * epochs / length
        figures = f"{result['held_out_loss']:9.4f}{worth:7.2f}{result['unrelated']:11.3f}"
        print(f"{factor * default:8g}{result['step']:7}{figures}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model")
    parser.add_argument("train", type=Path)
    parser.add_argument("test", type=Path)
    parser.add_argument("--factors", type=float, nargs="*", default=[0.5, 2.0], help="multiples of the default rate")
    parser.add_argument("--records", type=int, default=RECORDS)
    parser.add_argument("--epochs", type=float, default=1.0)
    parser.add_argument("--keep", type=Path, help="a folder for the runs; those that it has are not repeated")
    options = parser.parse_args()
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as scratch:
        folder = (options.keep or Path(scratch)).resolve()
        folder.mkdir(parents=True, exist_ok=True)
        write_short_records(folder, options.train, options.test, options.records)
        compare(Trials(options.model, folder), options.factors, options.epochs)


if __name__ == "__main__":
    main()
