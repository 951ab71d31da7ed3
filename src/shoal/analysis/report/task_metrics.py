"""A task's own metrics and example answers, as text. They are read from the fields of progress reports."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from shoal.core.tasks import described_task
from shoal.tasks._base import Metric
from shoal.utils.text import count, printable

Fields = Mapping[str, Any]
SHOWN_CHARACTERS = 160


def sample_name(task: str, tokens_per_sample: int) -> str:
    """What a run's samples are called; empty if it counts tokens."""
    return "sample" if task == "custom" and tokens_per_sample == 1 else described_task(task).sample_name


def rate_text(targets_per_s: float, task: str, sample: str) -> str:
    return f"{count(targets_per_s)} {described_task(task).target_name or sample or 'labelled token'}s/s"


def label_of(metric: Metric) -> str:
    return metric.name.replace("_", " ")


def metrics_in(fields: Fields, task: str) -> dict[str, float]:
    names = [metric.name for metric in described_task(task).metrics]
    return {name: fields[name] for name in names if isinstance(fields.get(name), int | float)}


def metrics_text(fields: Fields, task: str) -> str:
    values = metrics_in(fields, task)
    known = [metric for metric in described_task(task).metrics if metric.name in values]
    return "  ".join(f"{label_of(each)} {_number(values[each.name], each.unit)}" for each in known) or "–"


def _number(value: float, unit: str) -> str:
    if unit == "%":
        return f"{value:.0%}"
    return f"{value:.1f}" if abs(value) >= 100 else f"{value:.3g}"


def examples_in(fields: Fields) -> dict[str, tuple[str, str]]:
    """Prompt → its answer and the score."""
    try:
        return {
            str(each["prompt"]): (str(each["answer"]), "–" if each["score"] is None else f"{each['score']:.3g}")
            for each in fields.get("examples", ())
        }
    except LookupError, TypeError, ValueError:  # another member may have reported them
        return {}


def example_lines(fields: Fields) -> list[str]:
    """Each example's prompt and answer, shortened to a line each."""
    lines = []
    for prompt, (answer, score) in examples_in(fields).items():
        lines += [f"  | {_one_line(prompt)}", f"  |   {_one_line(answer)}  ({score})"]
    return lines


def _one_line(text: str) -> str:
    line = printable(" ".join(text.split()))
    half = SHOWN_CHARACTERS // 2
    return line if len(line) <= SHOWN_CHARACTERS else f"{line[:half]} ... {line[-half:]}"
