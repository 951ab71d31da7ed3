"""The text of the manual's verdicts."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from verdicts import Claim, Figure, current_figures, load_attempts, load_claims, thresholds, verdict

KINDS = ("measured", "simulated")
SIGNS = str.maketrans({">": "≥", "<": "≤", "=": ""})


def counts() -> str:
    labels = Counter(label(name, claim) for name, claim in load_claims().items())
    return ", ".join(f"{count} *{each}*" for each, count in labels.most_common()) + "."


def label(name: str, claim: Claim) -> str:
    return verdict(claim, current_figures(claim, load_attempts(name))).label


def main_figure(name: str, claim: Claim) -> str:
    """The deciding figure with its kind, or else the first one. It is empty if the experiment has not run."""
    figures = current_figures(claim, load_attempts(name))
    if not figures:
        return ""
    key = claim.get("deciding") or next(iter(thresholds(claim)))
    kind = next(kind for kind in KINDS if key in claim.get(kind, {}))
    return f"{key}: **{_number(figures[key].value, figures[key])}**, {kind}"


def description(name: str, claim: Claim) -> Iterator[str]:
    """The paragraphs on a claim: what the paper says, the experiment, all its figures and the verdict."""
    figures = current_figures(claim, load_attempts(name))
    conditions = f" Shown on: {claim['conditions']}." if "conditions" in claim else ""
    yield f"**The paper's claim.** {claim['claim']}{conditions}"
    if "experiment" in claim:
        yield f"**Experiment.** {claim['experiment']} Baseline: {claim['baseline']}."
    rows = [
        _row(key, kind, figures[key], threshold)
        for kind in KINDS
        for key, threshold in claim.get(kind, {}).items()
        if key in figures
    ]
    if rows:
        yield "\n".join(["| figure | kind | value | range | threshold |", "|---|---|---|---|---|", *rows])
    found = verdict(claim, figures)
    flags = [
        f"⚠ The simulator predicts {figure.predicted:.3g} for *{key}*."
        for key, figure in figures.items()
        if figure.contradicts_simulator
    ]
    yield " ".join(filter(None, [f"**Verdict: {found.label}.**", found.reason, *flags, claim.get("cause")]))


def _row(name: str, kind: str, figure: Figure, threshold: str) -> str:
    spread = ""
    if len(figure.runs) > 1:
        spread = f"{_number(min(figure.runs), figure)} to {_number(max(figure.runs), figure)}"
    return f"| {name} | {kind} | **{_number(figure.value, figure)}** | {spread} | {threshold.translate(SIGNS)} |"


def _number(value: float, figure: Figure) -> str:
    """`value` with the digits that suit `figure`. Large numbers have no exponent."""
    digits = 4 if 1 < figure.value < 1.05 else 3  # ratios of losses have narrow thresholds
    rounded = float(f"{value:.{digits}g}")
    return f"{rounded:,.0f}" if rounded >= 1000 else f"{rounded:g}"
