"""Does an adapter that three sites train jointly beat each site's own, on the union of their held-out data?

    python benchmarks/private_adapters.py

The sites have different kinds of text: table bookings, Python's language reference, and Python source code. Each takes
the same local steps with the same batch size, alone or with federated averaging. The runs are simulated, with real
tensors, so the losses do not depend on the machine's load.

Result with distilgpt2: the joint adapter has a loss of 3.77, and the sites' own 4.07 to 4.61.
"""

from __future__ import annotations

import argparse
import inspect
import json
import random
import tempfile
import warnings
from pathlib import Path
from pydoc_data.topics import topics

from shoal.errors import Notice
from shoal.preparation.prepare import prepare
from shoal.runtime.worker import Report
from shoal.simulation.jobs import rehearse

TRAINING, HELD_OUT, CHARACTERS, BATCH = 100, 8, 110, 2
"""Per site: records, the most characters of one, and windows per step."""
JOB = """
model = { pretrained = "%s", adapt = { name = "lora", rank = 8, average = "frozen-a" } }
data = { source = "records", files = ["train.jsonl"], validation = ["held.jsonl"], fields = ["text"], sequence = 48 }
optimizer = { lr = 5e-3, clip = 1.0 }
schedule.warmup = 0
batch.micro = 2
run = { eval_every = 0, eval_batches = 1000, sample = 0 }
"""


def texts() -> dict[str, list[str]]:
    lines = (Path(__file__).parent.parent / "examples/finetune/bookings.jsonl").read_text(encoding="utf-8").splitlines()
    found = {
        "bookings": [" ".join(json.loads(line).values()) for line in lines],
        "reference": [text for topic in topics.values() for text in topic.split("\n\n") if text[:1].isalpha()],
        "source": inspect.getsource(argparse).split("\n\n"),
    }
    for site, each in found.items():
        found[site] = sorted({" ".join(text.split())[:CHARACTERS] for text in each if len(text) > CHARACTERS // 2})
        random.Random(0).shuffle(found[site])
    return found


def write(path: Path, by_site: dict[str, list[str]]) -> None:
    records = [{"text": text, "site": site} for site, each in by_site.items() for text in each]
    path.write_text("".join(json.dumps(record) + "\n" for record in records), encoding="utf-8")


def held_out_losses(folder: Path, workers: int, *overrides: str) -> list[float]:
    """Before and after training."""
    settings = [*overrides, f"batch.size={BATCH * workers}"]
    made = prepare(folder / "job.toml", overrides=settings, workers=workers, runs=folder / "runs", world="virtual")
    reports = list[Report]()
    if (error := rehearse(made.job, made.cluster, made.plan, tell=reports.append).error) is not None:
        raise error
    return [report.fields["loss"] for report in reports if report.kind == "eval"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default="distilbert/distilgpt2")
    parser.add_argument("--steps", type=int, default=20)
    parser.add_argument("--period", type=int, default=4)
    options, sites = parser.parse_args(), texts()
    warnings.simplefilter("ignore", Notice)
    training = {site: each[HELD_OUT : HELD_OUT + TRAINING] for site, each in sites.items()}
    steps, own = f"run.steps={options.steps}", dict[str, float]()
    with tempfile.TemporaryDirectory() as name:
        (folder := Path(name)).joinpath("job.toml").write_text(JOB % options.model, encoding="utf-8")
        write(folder / "held.jsonl", {site: each[:HELD_OUT] for site, each in sites.items()})
        write(folder / "train.jsonl", training)
        split = 'data.clients={by="field", field="site"}'
        before, joint = held_out_losses(folder, len(sites), steps, split, f"mixing.period={options.period}")
        print(f"held-out loss on all sites' data, in nats per token, after {options.steps} local steps (simulated)")
        print(f"{'no adapter':<18}{before:.3f}\n{'joint':<18}{joint:.3f}", flush=True)
        for site, each in training.items():
            write(folder / "train.jsonl", {site: each})
            own[site] = held_out_losses(folder, 1, steps)[-1]
            print(f"{'only ' + site:<18}{own[site]:.3f}", flush=True)
    print(f"the joint adapter beats {sum(joint < loss for loss in own.values())} of the {len(own)} sites' own")


if __name__ == "__main__":
    main()
