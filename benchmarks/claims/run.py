"""Tests the claims of published systems, and stores the verdicts from which docs/systems.md is generated.

    python benchmarks/claims/run.py poseidon caramel    these claims; a few minutes each
    python benchmarks/claims/run.py                     all of them

`claims.toml` states each claim, its experiment and its thresholds. The experiment is the function of the claim's name
in one of `SUBJECTS`, and returns the figures. Experiments need the lab, and Debian's dataset-fashion-mnist.
"""

from __future__ import annotations

import argparse
import json
import operator
import subprocess
import sys
import time
import tomllib
from collections.abc import Callable, Mapping
from importlib import import_module
from pathlib import Path
from typing import Any

HERE = Path(__file__).parent
RESULTS = HERE / "results.json"
SUBJECTS = (
    "synchronisation",
    "optimizers",
    "stragglers",
    "federation",
    "parallelism",
    "pipelines",
    "routing",
    "profiling",
    "networks",
)
COMPARISONS = {">=": operator.ge, "<=": operator.le}
Claim = Mapping[str, Any]


def thresholds(claim: Claim) -> dict[str, str]:
    """Figure → a threshold such as ``">= 1.1"``, or "" for a figure that is only reported."""
    return {**claim.get("measured", {}), **claim.get("simulated", {})}


def holds(value: float, threshold: str) -> bool:
    if not threshold:
        return True
    sign, limit = threshold.split()
    return COMPARISONS[sign](value, float(limit))


def verdict(claim: Claim, figures: Mapping[str, float]) -> str:
    if "inspired" in claim:
        return "inspired by"
    if not all(holds(figures[name], threshold) for name, threshold in thresholds(claim).items()):
        return "not reproduced"
    return "reproduced" if any(claim.get("measured", {}).values()) else "reproduced in simulation"


def experiment(name: str) -> Callable[[], dict[str, float]]:
    function = name.replace("-", "_")
    return next(vars(module)[function] for module in map(import_module, SUBJECTS) if function in vars(module))


def commit() -> str:
    """The checkout's commit, with a plus sign if its code or its claims have been changed since."""

    def git(*words: str) -> str:
        return subprocess.run(["git", *words], cwd=HERE, capture_output=True, text=True, check=False).stdout.strip()

    changed = git("status", "--porcelain", "--", ":/src", ".", f":!{RESULTS.name}")
    return git("rev-parse", "--short=8", "HEAD") + "+" * bool(changed)


def result_of(name: str, claim: Claim) -> dict[str, Any]:
    at = commit()
    figures = experiment(name)() if thresholds(claim) else {}
    return {
        "verdict": verdict(claim, figures),
        "figures": {key: float(f"{figures[key]:.4g}") for key in thresholds(claim)},
        "thresholds": thresholds(claim),
        "commit": at,
    }


def main() -> None:
    claims = tomllib.loads((HERE / "claims.toml").read_text(encoding="utf-8"))
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", default=list(claims), metavar="CLAIM", help=", ".join(claims))
    names = parser.parse_args().names
    if unknown := [name for name in names if name not in claims]:
        parser.error(f"no such claim: {', '.join(unknown)}")
    for name in names:
        claim = claims[name]
        print(f"{claim['system']}: {claim['claim']}", flush=True)
        began = time.monotonic()
        result = result_of(name, claim)
        for key, value in result["figures"].items():
            print(f"  {key}: {value:g}  {result['thresholds'][key]}")
        print(f"  {result['verdict']} {claim.get('inspired', '')} ({time.monotonic() - began:.0f} s)", flush=True)
        results = json.loads(RESULTS.read_text(encoding="utf-8")) | {name: result}
        RESULTS.write_text(json.dumps(dict(sorted(results.items())), indent=1) + "\n", encoding="utf-8")
    print("Run `make docs` to update docs/systems.md.", file=sys.stderr)


if __name__ == "__main__":
    main()
