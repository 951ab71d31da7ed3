"""What a further phase of pretraining is worth, against single runs. Only losses count, so the load does not matter.

    python benchmarks/further_phase.py novels --keep DIR
    python benchmarks/further_phase.py novels --length 0.1 --try optimizer.lr=0.004 optimizer.lr=0.002,batch.size=4

A miniature is pretrained on a folder of prose with the defaults, and then continued with `--from` for `--length` times
its tokens. Single runs of several lengths give the length that one run would need for the same held-out loss. Each
`--try` continues it again, with these settings instead of the defaults. At 100k parameters, a run takes a minute or two
of one core.
"""

from __future__ import annotations

import argparse
import json
import tempfile
from pathlib import Path
from typing import Any

import numpy as np
from worth import as_flags, shoal

SHARES = (0.6, 1.0)
"""Of the further tokens, by which the single runs are longer than the first one."""
SETTINGS = ("run.sample=0", "run.eval_every=1000000", "run.eval_batches=100000")
"""Every run is scored once, on all held-out text. By default, a short run would take less of it than a long one."""


def pretrained(folder: Path, name: str, *words: str) -> dict[str, Any]:
    """The summary of a run. One that `folder` has is not repeated."""
    result = folder / f"{name}.json"
    if not result.exists():
        result.write_text(shoal(folder, "pretrain", *words, "--threads", "1", "--runs", name, "--json"))
    reports = [json.loads(line) for line in result.read_text().splitlines()]
    start = next(report for report in reports if report["kind"] == "start")
    return reports[-1] | {"tokens": start["steps"] * start["tokens_per_step"]}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("corpus", type=Path)
    parser.add_argument("--size", default="100k")
    parser.add_argument("--length", type=float, default=1.0, help="of the further phase, over that of the first")
    parser.add_argument("--try", dest="trials", nargs="*", default=[], help="settings, joined by commas")
    parser.add_argument("--seed", type=int, default=0, help="each seed and size needs its own folder")
    parser.add_argument("--keep", type=Path, help="a folder for the runs; those in it are not repeated")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        folder = (options.keep or Path(scratch)).resolve()
        folder.mkdir(parents=True, exist_ok=True)
        common = str(options.corpus.resolve()), *as_flags([f"run.seed={options.seed}", *SETTINGS])
        first = pretrained(folder, "first", *common, "--size", options.size)
        further_tokens = round(options.length * first["tokens"])
        totals = [first["tokens"] + round(share * further_tokens) for share in SHARES]
        singles = [first]
        singles += [
            pretrained(folder, f"single-{tokens}", *common, "--size", options.size, f"--tokens={tokens}")
            for tokens in totals
        ]
        lengths = [single["tokens"] / first["tokens"] for single in singles]
        losses = [single["held_out_loss"] for single in singles]
        print("single runs:", ", ".join(f"{loss:.4f} at {n:.2f}" for loss, n in zip(losses, lengths, strict=True)))
        for trial in options.trials or [""]:
            words = (
                "--from",
                first["folder"],
                f"--tokens={further_tokens}",
                *as_flags([*filter(None, trial.split(","))]),
            )
            loss = pretrained(folder, f"further-{options.length}-{trial}", *common, *words)["held_out_loss"]
            length = np.exp(np.interp(loss, losses[::-1], np.log(lengths[::-1])))
            print(f"{trial or 'the defaults'}: {loss:.4f}, as a single run at {length:.2f}", flush=True)


if __name__ == "__main__":
    main()
