"""The cells of the manual's tables of verdicts."""

from __future__ import annotations

from collections import Counter

from verdicts import Claim, Figure, current_figures, load_attempts, load_claims, verdict

HEADER = ("system", "the paper's claim", "experiment", "measured", "simulated", "verdict")
SIGNS = str.maketrans({">": "≥", "<": "≤", "=": ""})


def counts() -> str:
    labels = Counter(label(name, claim) for name, claim in load_claims().items())
    return ", ".join(f"{count} *{each}*" for each, count in labels.most_common()) + "."


def label(name: str, claim: Claim) -> str:
    return verdict(claim, current_figures(claim, load_attempts(name))).label


def row(name: str, claim: Claim) -> list[str]:
    """The cells under `HEADER`."""
    figures = current_figures(claim, load_attempts(name))

    def column(kind: str) -> str:
        stated = claim.get(kind, {}).items()
        return "; ".join(_figure(key, figures[key], threshold) for key, threshold in stated if key in figures)

    found = verdict(claim, figures)
    flags = [
        f"⚠ The simulator predicts {figure.predicted:.3g} for *{key}*."
        for key, figure in figures.items()
        if figure.contradicts_simulator
    ]
    return [
        f"{claim['system']} (`{name}`)",
        claim["claim"] + (f" Shown on: {claim['conditions']}." if "conditions" in claim else ""),
        f"{claim['experiment']} Baseline: {claim['baseline']}." if "experiment" in claim else "",
        column("measured"),
        column("simulated"),
        " ".join(filter(None, [f"**{found.label}**.", found.reason, *flags, claim.get("cause")])),
    ]


def _figure(name: str, figure: Figure, threshold: str) -> str:
    digits = 4 if 1 < figure.value < 1.05 else 3  # ratios of losses have narrow thresholds
    text = f"{name}: **{figure.value:.{digits}g}**"
    if len(figure.runs) > 1:
        text += f", from {min(figure.runs):.{digits}g} to {max(figure.runs):.{digits}g}"
    return f"{text} ({threshold.translate(SIGNS)})" if threshold else text
