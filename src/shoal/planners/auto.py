"""Run all planners that are fast enough for the cluster's size, and take the plan that simulates fastest.

These are ``hexiscale``; up to 64 devices also ``op-fence`` and ``megatron``; up to 32 ``zorse`` and ``asa``; and up to
16 ``tag``. Plans that the job cannot run, such as tensor parallelism with ``muon``, are skipped.
"""

from __future__ import annotations

from collections.abc import Callable

from shoal.planners._candidates import best_of, tried
from shoal.planners._protocol import Draft, Problem, Score
from shoal.utils.registry import NoOptions

Options = NoOptions
free_cuts = True


def auto(problem: Problem, options: NoOptions, score: Callable[[Draft], Score]) -> Draft:
    return best_of(tried(len(problem.cluster.devices))[0], problem, score)


strategy = auto
