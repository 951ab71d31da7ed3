"""MetaInf: like "auto", but runs only the planners that did best on similar problems.

A problem is described by 13 ratios, such as all-reduce time over compute time, from which a Gaussian process predicts
each planner's step time; this is the ``learned`` column of ``shoal plan --compare``. The built-in cases are estimates
for random models on 2 to 16 devices, and predictions far from them are uncertain.

``shoal plan --learn RUN_OR_JOB...`` adds your own runs and simulations to ``profile.json``. Jobs that name the file in
``plan.profile`` use its last 300 cases, and a real run overrides a simulation of the same problem. The synchronisation
algorithm and codecs are not among the ratios, so keep one file for each kind of job.

Inspired by Du et al., "Meta-Learning for Speeding Up Large Model Inference in Decentralized Environments", arXiv
2410.21340, which chooses between inference methods.
"""

from __future__ import annotations

from collections.abc import Callable

from pydantic import Field

from shoal.planners._candidates import best_of, tried
from shoal.planners._protocol import Draft, Problem, Score
from shoal.planners.costs.experience import guesses
from shoal.utils import registry


class Options(registry.Options):
    asked: int = Field(
        default=2, ge=1, description="Planners to run, the most promising first. One that finds no plan is not counted."
    )


def metainf(problem: Problem, options: Options, score: Callable[[Draft], Score]) -> Draft:
    return best_of([*guesses(problem, tried(len(problem.cluster.devices))[0])], problem, score, options.asked)


kind = "planners"
strategy = metainf
