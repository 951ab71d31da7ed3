"""MetaInf: the best plan of the planners that did best on problems like this one; the others are not asked."""

from __future__ import annotations

from collections.abc import Callable

from pydantic import Field

from shoal.planners._candidates import best_of, tried
from shoal.planners._experience import guesses
from shoal.planners._protocol import Draft, Problem, Score
from shoal.utils import registry


class Options(registry.Options):
    """Args:
    asked: so many planners are, the most promising ones; and further ones for those that find nothing.
    """

    asked: int = Field(default=2, ge=1)


def metainf(problem: Problem, options: Options, score: Callable[[Draft], Score]) -> Draft:
    """What "auto" would probably find, in a part of its time.

    Source: Du et al., "Meta-Learning for Speeding Up Large Model Inference in Decentralized Environments", arXiv
    2410.21340, which chooses between ways of inference.

    Raises:
        UserError: no planner finds a draft that fits into the devices' memory.
    """
    return best_of([*guesses(problem, tried(len(problem.cluster.devices))[0])], problem, score, options.asked)


strategy = metainf
