"""The best plan of several planners, by the same simulation: those that answer soon for so many devices."""

from __future__ import annotations

from collections.abc import Callable

from shoal.planners._candidates import best_of, tried
from shoal.planners._protocol import Draft, Problem, Score
from shoal.utils.registry import NoOptions

Options = NoOptions


def auto(problem: Problem, options: NoOptions, score: Callable[[Draft], Score]) -> Draft:
    """The draft with the best score of all that planners find which bind ``most_devices``, up to which they are tried.

    Raises:
        UserError: none finds one that fits into the devices' memory.
    """
    return best_of(tried(len(problem.cluster.devices))[0], problem, score)


strategy = auto
