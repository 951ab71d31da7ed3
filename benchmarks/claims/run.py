"""Tests the claims of published systems, and stores the results from which the manual's verdicts are generated.

    python benchmarks/claims/run.py poseidon caramel    these claims; a few minutes each
    python benchmarks/claims/run.py                     all of them

`claims.toml` states each claim, its experiment and its thresholds. The experiment is the function of the claim's name
in one of `SUBJECTS`, and returns the figures. Experiments need the lab, and Debian's dataset-fashion-mnist.
"""

from __future__ import annotations

import argparse
import json
import platform
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from importlib import import_module
from typing import Any

from comparisons import TUNED
from recipe_audit import CHANGES
from verdicts import HERE, RESULTS, Claim, Figure, load_attempts, load_claims, recipe_settings, thresholds, verdict

SUBJECTS = (
    "fusionllm",
    "promise_to_practice",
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


def experiment(name: str) -> Callable[[], Mapping[str, Figure | float]]:
    function = name.replace("-", "_")
    modules = map(import_module, SUBJECTS)
    return next(vars(module)[function] for module in modules if callable(vars(module).get(function)))


def commit() -> str:
    """The checkout's commit, with a plus sign if its code or its claims have been changed since."""

    def git(*words: str) -> str:
        return subprocess.run(["git", *words], cwd=HERE, capture_output=True, text=True, check=False).stdout.strip()

    changed = git("status", "--porcelain", "--", ":/src", ".", f":!{RESULTS.name}")
    return git("rev-parse", "--short=8", "HEAD") + "+" * bool(changed)


def _fields(figure: Figure | float) -> dict[str, Any]:
    def rounded(value: float) -> float:
        return float(f"{value:.5g}")

    if not isinstance(figure, Figure):
        return {"runs": [rounded(figure)]}
    fields: dict[str, Any] = {"runs": list(map(rounded, figure.runs))}
    if figure.control:
        fields["control"] = list(map(rounded, figure.control))
    if figure.predicted is not None:
        fields["predicted"] = rounded(figure.predicted)
    return fields


def attempt(name: str, claim: Claim) -> dict[str, Any]:
    """Runs the experiment. Figures that the claim does not name, such as a picture's points, are stored too."""
    at = commit()
    TUNED.clear()
    figures = {key: _fields(figure) for key, figure in experiment(name)().items()}
    for key, threshold in thresholds(claim).items():
        print(f"  {key}: {figures[key]}  {threshold}")
    if unused := [recipe for recipe in claim["recipes"] if recipe not in CHANGES]:
        raise ValueError(f"no side of the experiment starts from the recipe {unused[0]}")
    return {
        "commit": at,
        "python": platform.python_version(),  # its standard library is the corpus of the small GPTs
        "learning rates": dict(TUNED),
        "experiment": claim["experiment"],
        "recipes": recipe_settings(claim),
        "changed keys": {recipe: sorted(CHANGES[recipe]) for recipe in claim["recipes"]},
        "thresholds": thresholds(claim),
        "figures": figures,
        "verdict": verdict(claim, {key: Figure(**fields) for key, fields in figures.items()}).label,
    }


def main() -> None:
    claims = load_claims()
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", default=list(claims), metavar="CLAIM", help=", ".join(claims))
    names = parser.parse_args().names
    if unknown := [name for name in names if name not in claims]:
        parser.error(f"no such claim: {', '.join(unknown)}")
    for name in names:
        claim = claims[name]
        print(f"{claim['system']}: {claim['claim']}", flush=True)
        if "experiment" not in claim:
            print(f"  There is no experiment. {verdict(claim, {}).reason}")
            continue
        began = time.monotonic()
        result = attempt(name, claim)
        print(f"  {result['verdict']} ({time.monotonic() - began:.0f} s)", flush=True)
        text = json.dumps([*load_attempts(name), result], indent=1, ensure_ascii=False)
        (RESULTS / f"{name}.json").write_text(text + "\n", encoding="utf-8")
    print("Run `make docs` to update the manual.", file=sys.stderr)


if __name__ == "__main__":
    main()
