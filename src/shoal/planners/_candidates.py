"""Run several planners and keep the best result. A planner opts in by defining ``most_devices``."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

from shoal.errors import UserError
from shoal.planners._check import DoesNotFit
from shoal.planners._protocol import Draft, Problem, Score
from shoal.utils import registry


def tried(devices: int) -> tuple[list[str], list[str]]:
    """The planners that are fast enough for this many devices, and those that are too slow for it."""
    most = {name: getattr(registry.load("planners", name), "most_devices", 0) for name in registry.names("planners")}
    return [name for name in most if devices <= most[name]], [name for name in most if 0 < most[name] < devices]


def best_of(
    names: Sequence[str], problem: Problem, score: Callable[[Draft], Score], enough: int | None = None
) -> Draft:
    """Run the planners in order until `enough` have succeeded, and return the fastest candidate.

    Raises:
        UserError: no planner finds a plan.
    """
    found, refused = list[Draft](), list[UserError]()
    for name in names:
        problem.progress(f"searching with {name}")
        try:
            draft = registry.strategy("planners", name)(problem, registry.options("planners", name), score)
            found.append(replace(draft, found_by=name))
        except UserError as error:
            refused.append(error)
        if len(found) == enough:
            break
    if not found:
        raise next((error for error in refused if isinstance(error, DoesNotFit)), refused[0])
    return min(found, key=lambda draft: score(draft).step_s)
