"""Whether the exports of every causal language model of transformers reload with the loss of their run.

    python benchmarks/exports.py build/exports.jsonl            # all architectures; continues where it stopped
    python benchmarks/exports.py build/exports.jsonl gpt2 mamba # these again

Each miniature takes one step with LoRA. Its adapter and its merged model are then loaded with the code of their cards,
and transformers computes their loss on one record at a time.

With transformers 5.27 and peft 0.22, the 204 architectures took 5 CPU minutes. Of the 198 that have a miniature, 195
train, and both their exports reload. The other three are refused before training, as ``docs/limits.md`` says.
"""

from __future__ import annotations

import argparse
import io
import json
import os
import signal
import sys
import tempfile
import time
import warnings
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from shoal.cli.main import main as shoal_main
from shoal.errors import Notice
from shoal.models.miniature import NoMiniature, describe

sys.path.append(str(Path(__file__).parents[1] / "tests"))

from architectures import exports, sweep  # pyright: ignore[reportMissingImports]

LARGER_RATE = 0.3
LIMIT_S = 60.0
"""Of CPU time, for one architecture."""


class TooSlow(BaseException):
    """The limit has passed. No handler of ordinary errors may catch it."""


@contextmanager
def cpu_limit(limit_s: float) -> Iterator[None]:
    def stop(*_: object) -> None:
        raise TooSlow

    signal.signal(signal.SIGPROF, stop)
    signal.setitimer(signal.ITIMER_PROF, limit_s)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)


def shoal(*arguments: object) -> SimpleNamespace:
    """Run a command in this process. Its notices are part of ``err``."""
    out = io.StringIO()
    err = io.StringIO()
    status = 0
    with redirect_stdout(out), redirect_stderr(err), warnings.catch_warnings(record=True) as notices:
        warnings.simplefilter("always", Notice)
        try:
            shoal_main([str(argument) for argument in arguments])
        except SystemExit as ending:
            status = ending.code or 0
    shown = "".join(f"{notice.message}\n" for notice in notices if notice.category is Notice)
    return SimpleNamespace(status=status, out=out.getvalue(), err=err.getvalue() + shown)


def outcome_of(family: str, folder: Path, *, experts: bool) -> dict[str, Any]:
    try:
        sweep.save_miniature(family, folder / "model")
    except NoMiniature as error:
        return {"outcome": "no miniature", "cause": str(error)}
    keys = exports.LORA | {"model__adapt__experts": experts}
    step = exports.train(shoal, folder, **keys)
    if step.run is None:
        return {"outcome": "not trained", "cause": step.messages[:300]}
    if not exports.is_telling(step):  # its logits are scaled down
        step = exports.train(shoal, folder, **keys | {"optimizer__lr": LARGER_RATE})
    faults = {}
    for kind in exports.KINDS:
        try:
            exports.assert_reloads(shoal, step, kind, folder / kind)
        except Exception as error:
            faults[kind] = f"{type(error).__name__}: {' '.join(str(error).split())[:400]}"
    return {"outcome": "faulty", "cause": faults} if faults else {"outcome": "reloads"}


def measure(family: str, *, experts: bool) -> dict[str, Any]:
    start = time.process_time()
    with tempfile.TemporaryDirectory() as folder, warnings.catch_warnings(action="ignore"):
        os.environ["XDG_CACHE_HOME"] = str(Path(folder, "cache"))
        try:
            with cpu_limit(LIMIT_S):
                outcome = outcome_of(family, Path(folder), experts=experts)
        except TooSlow:
            outcome = {"outcome": "too slow"}
        except Exception as error:
            outcome = {"outcome": "not trained", "cause": describe(error)}
    sweep.forget_miniatures()
    return {"family": family, **outcome, "cpu_s": round(time.process_time() - start, 1)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("results", type=Path, help="gets a line of JSON for each architecture")
    parser.add_argument("families", nargs="*", help="model types (default: all that have no result yet)")
    parser.add_argument("--experts", action="store_true", help="give routed experts adapters too")
    options = parser.parse_args()
    options.results.parent.mkdir(parents=True, exist_ok=True)
    options.results.touch()
    rows = {row["family"]: row for row in map(json.loads, options.results.read_text().splitlines())}
    for family in options.families or [family for family in sweep.kinds() if family not in rows]:
        rows[family] = measure(family, experts=options.experts)
        with options.results.open("a") as results:
            print(json.dumps(rows[family]), file=results)
    for row in rows.values():
        if row["outcome"] != "reloads":
            print(f"{row['family']}: {row['outcome']}: {row.get('cause', '')}")
    counts = Counter(row["outcome"] for row in rows.values())
    print(", ".join(f"{outcome}: {count}" for outcome, count in counts.most_common()))
    print(f"{len(rows)} architectures in {sum(row['cpu_s'] for row in rows.values()):.0f} CPU seconds")


if __name__ == "__main__":
    main()
