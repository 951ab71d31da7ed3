"""Run all planners that are fast enough for the cluster's size, and take the plan that simulates fastest.

These are ``hexiscale``; up to 64 devices also ``op-fence`` and ``megatron``; up to 32 ``zorse`` and ``asa``; and up to
16 ``tag``. Plans that the job cannot run, such as tensor parallelism with ``muon``, are skipped.

The best single device, each host and each island are also planned by themselves, with the memory settings that they
need, so the plan never loses to one of them. With ``mixing.name = "adaptive"``, replicas with equal cuts are priced
with its method. With ``mixing.policy``, the synchronisation and the codecs are chosen together with the placement,
and the choice of ``data-parallel`` is among the candidates.
"""

from __future__ import annotations

from collections.abc import Callable

from shoal.planners._candidates import best_of, tried
from shoal.planners._protocol import Draft, Problem, Score
from shoal.utils.registry import NoOptions

free_cuts = True
compares = True


def auto(problem: Problem, options: NoOptions, score: Callable[[Draft], Score]) -> Draft:
    devices = len(problem.cluster.devices)
    return best_of(tried(devices)[0], problem, score, enough=1 if devices == 1 else None)


strategy = auto
