"""Play seeded scenarios with the real commands, and check their invariants. Needs Linux and root.

    python -m tests.scenarios 1-200 --jobs 6 --results results.jsonl
    python -m tests.scenarios 1-15 --deltas
    python -m tests.scenarios runs/scenarios/17/script.toml

A scenario that does not pass keeps its script, a log, every command's screen and the members' homes in OUT/NAME. The
exit status is 1 if one has failed, and otherwise 2 if one was inconclusive.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shutil
import sys
from collections import Counter
from dataclasses import asdict
from pathlib import Path

from . import system
from .scripts import KINDS, Script, draw

ENVIRONMENT = {
    "HF_HUB_OFFLINE": "1",
    "HF_HUB_DISABLE_PROGRESS_BARS": "1",
    "USE_HUB_KERNELS": "NO",
    # a process with threads cannot be forked safely
    "OMP_NUM_THREADS": "1",
    "OPENBLAS_NUM_THREADS": "1",
    "TOKENIZERS_PARALLELISM": "false",
    "SHOAL_CPU_BFLOAT16": "0",  # results are compared with one process in float32
}


def scripts_of(word: str) -> list[Script]:
    if match := re.fullmatch(r"(\d+)(?:-(\d+))?", word):
        return [draw(seed) for seed in range(int(match[1]), int(match[2] or match[1]) + 1)]
    try:
        return [Script.from_toml(Path(word).read_text())]
    except (OSError, ValueError, TypeError, KeyError) as error:
        raise argparse.ArgumentTypeError(f"{word} is no seed, range or script: {error}") from error


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "python -m tests.scenarios", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("scripts", nargs="+", type=scripts_of, metavar="SCENARIO", help="a seed, a range or a script")
    parser.add_argument("--kind", action="append", choices=KINDS, help="skip the other kinds of run; repeatable")
    parser.add_argument("--deltas", action="store_true", help="play only the data-parallel ones, with streamed deltas")
    parser.add_argument("--jobs", type=int, default=1, help="scenarios at a time; three per core keep it busy")
    parser.add_argument("--out", type=Path, default=Path("runs/scenarios"), help="default: %(default)s")
    parser.add_argument("--results", type=Path, metavar="FILE", help="append one JSON line per scenario")
    parser.add_argument("--label", default="", help="added to those lines, such as the commit")
    parser.add_argument("--patience", type=float, default=90.0, metavar="SECONDS", help="a longer wait is a hang")
    parser.add_argument("--keep", action="store_true", help="also keep the screens of scenarios that pass")
    parser.add_argument("--show", action="store_true", help="print the scripts instead of playing them")
    return parser.parse_args()


def main() -> int:
    arguments = parse_arguments()
    kinds = arguments.kind or KINDS
    chosen = [script for group in arguments.scripts for script in group if script.kind in kinds]
    if arguments.deltas:
        chosen = [script.with_deltas() for script in chosen if script.kind == "data-parallel"]
    scripts = {script.name: script for script in chosen}
    if arguments.show:
        say("\n".join(script.to_toml() for script in scripts.values()))
        return 0
    if not system.can_isolate():
        sys.exit("cannot create network and mount namespaces; run this as root")
    os.environ.update(ENVIRONMENT)
    sys.path.append(str(Path(__file__).parents[1]))  # the helpers of all tests
    from .playing import play_all  # imports torch, which reads the environment

    out = arguments.out.resolve()
    outcomes = Counter[str]()
    checks = Counter[str]()
    for result in play_all(list(scripts.values()), out, jobs=max(1, arguments.jobs), patience_s=arguments.patience):
        outcomes[result.outcome] += 1
        checks.update({*result.checks} if result.outcome == "passed" else ())
        network = scripts[result.name].network
        cost = f"{len(result.actions)} actions, {result.seconds:.0f} s, {result.cpu_seconds:.0f} s of CPU"
        details = result.reason or ", ".join(dict.fromkeys(result.checks))
        say(f"{result.name} {result.kind}, {network}: {result.outcome} ({cost}) {details}".rstrip())
        if arguments.results:
            with arguments.results.open("a") as file:
                file.write(json.dumps({"label": arguments.label, **asdict(result)}) + "\n")
        if result.outcome != "passed":
            say(f"\n{scripts[result.name].to_toml()}\n# python -m tests.scenarios {out / result.name}/script.toml\n")
        elif not arguments.keep:
            shutil.rmtree(out / result.name)
    say(", ".join(f"{count} {outcome}" for outcome, count in sorted(outcomes.items())))
    if checks:
        say("passed with: " + ", ".join(f"{name} {count}" for name, count in sorted(checks.items())))
    if outcomes["failed"] or outcomes["error"]:
        return 1
    return 2 if outcomes["inconclusive"] else 0


def say(text: str) -> None:
    print(text, flush=True)  # noqa: T201


if __name__ == "__main__":
    sys.exit(main())
