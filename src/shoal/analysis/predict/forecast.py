"""A job's step time, traffic and price under each synchronisation algorithm.

The step time comes from a short timing-only simulation of the workers' own code; the formula explains it.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, Literal

from shoal.analysis.predict.buckets.find import find, with_bucket
from shoal.analysis.predict.buckets.fusion import with_fusion
from shoal.analysis.predict.choices import (
    NEAR,
    NONE,
    Choice,
    Wanted,
    alone,
    choices,
    communication_pattern,
    plan_of,
    takes_codec,
)
from shoal.analysis.predict.dollars import dollars_of, hourly, no_prices
from shoal.analysis.predict.formula import HIDDEN, Formula
from shoal.analysis.predict.policy import with_policy
from shoal.analysis.predict.step import How, formula_of, step_time
from shoal.cluster import Cluster
from shoal.core.plan import Plan, Prediction
from shoal.core.world import Peer
from shoal.errors import UserError
from shoal.job import AUTO, Job
from shoal.planners.costs.fusion import with_measured_gain
from shoal.simulation.jobs.steady_state import LONGEST, rhythm, rhythm_of
from shoal.utils.progress import Tell
from shoal.utils.text import clock

Objective = Literal["time", "dollars"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Forecast:
    """The prediction for one synchronisation algorithm.

    Args:
        formula: None if the algorithm has no formula.
        prediction: the step time and its source.
        sent_bytes: per step, by all workers.
        every: steps between exchanges; more than 1 if workers take local steps.
        dollars: per step; None if the cluster file has no prices.
    """

    choice: Choice
    formula: Formula | None
    prediction: Prediction
    compute_s: float
    sent_bytes: float
    every: int
    dollars: float | None

    @property
    def step_s(self) -> float:
        return self.prediction.step_s

    @property
    def source(self) -> str:
        """Where `step_s` comes from."""
        return self.prediction.source

    @property
    def rehearsed_s(self) -> float | None:
        """The simulated step time; None if there was no simulation."""
        return self.step_s if self.source == "rehearsal" else None

    def cost(self, objective: Objective) -> float:
        """Seconds or dollars per step; infinite dollars if there are no prices."""
        if objective == "time":
            return self.step_s
        return math.inf if self.dollars is None else self.dollars

    @property
    def exposed_s(self) -> float:
        """Seconds that communication and waiting add to the slowest worker's compute time."""
        return max(0.0, self.step_s - self.compute_s)

    @property
    def hidden(self) -> bool:
        """Whether communication overlaps fully with compute."""
        return self.exposed_s <= HIDDEN * self.compute_s

    def to_json(self) -> dict[str, Any]:
        """All figures, in seconds, bytes and dollars per step."""
        made = self.formula
        return {
            "mixing": self.choice.mixing,
            "topology": self.choice.topology,
            "codec": self.choice.said_codec,
            "step_s": self.step_s,
            "source": self.source,
            "hidden": self.hidden,
            "exposed_s": self.exposed_s,
            "compute_s": self.compute_s,
            "traffic_s": made and made.traffic_s,
            "sent_bytes": self.sent_bytes,
            "dollars": self.dollars,
            "rehearsed_s": self.rehearsed_s,
            "formula": made and {"low_s": made.low_s, "high_s": made.high_s, "sharp": made.sharp},
        }


@dataclass(frozen=True, slots=True, kw_only=True)
class Forecasts:
    """A job's forecasts in registry order.

    Args:
        refused: choice → why it has no forecast.
        alone: objective → the best single device for the whole batch and its forecast; empty for a one-device plan.
        lighter: the members of `all` that were added for `Wanted.lighter`.
        left: the number of choices skipped after Ctrl-C.
    """

    all: Sequence[Forecast]
    refused: Mapping[str, str]
    alone: Mapping[Objective, tuple[Peer, Forecast]] = field(default_factory=dict)
    lighter: Sequence[Forecast] = ()
    left: int = 0

    def better_than_alone(self, objective: Objective) -> Sequence[Forecast]:
        """The forecasts that train one model and beat the best single device, best first."""
        bar = self.alone[objective][1].cost(objective)
        return sorted(
            (each for each in self.all if each.choice.agrees and each.cost(objective) < bar),
            key=lambda each: each.cost(objective),
        )

    def near(self, objective: Objective) -> Forecast | None:
        """The forecast for `NEAR`, if it beats the `recommended` one."""
        found = [each for each in self.all if each.choice.mixing == NEAR]
        least = min(found, key=lambda each: each.cost(objective), default=None)
        return least if least and least.cost(objective) < self.recommended(objective).cost(objective) else None

    @property
    def any_exact(self) -> bool:
        return any(each.choice.exact for each in self.all)

    def recommended(self, objective: Objective) -> Forecast:
        """The cheapest forecast that is exact or `EVERY_STEP`; without any, the cheapest that trains one model.

        Raises:
            UserError: as `best`.
        """
        cheapest = self.best(objective, exact=False)
        uncompressed = [each for each in self.all if each.choice.exact or each.choice.is_every_step]
        return min(uncompressed, key=lambda each: each.cost(objective), default=cheapest)

    def best(self, objective: Objective, *, exact: bool = True) -> Forecast:
        """The cheapest forecast with exact gradients, or if not `exact` the cheapest that trains one model.

        Raises:
            UserError: there is none, or the objective is dollars and there are no prices.
        """
        fit = [each for each in self.all if (each.choice.exact if exact else each.choice.agrees)]
        if not fit:
            reasons = "; ".join(f"{name}: {why}" for name, why in self.refused.items())
            reasons = reasons or "with the compared algorithms, every worker trains its own model"
            hint = "compare all-reduce" if exact else "name one of `shoal list mixing`"
            raise UserError(f"no synchronisation algorithm fits ({reasons})", key="mixing.name", hint=hint)
        if objective == "dollars":
            fit = [each for each in fit if each.dollars is not None]
            if not fit:
                raise no_prices()
        return min(fit, key=lambda each: each.cost(objective))


def forecasts_of(
    job: Job,
    cluster: Cluster,
    plan: Plan,
    *,
    rehearse: bool = True,
    wanted: Wanted | None = None,
    progress: Tell = lambda done, total, what: None,
) -> Forecasts:
    """Predict a data-parallel `plan` under every synchronisation algorithm that `job` could use. Its own is ignored.

    Args:
        rehearse: simulate the step time; otherwise use the formula, where there is one.
        wanted: restricts the comparison.
        progress: called with (choices done, total, the next choice).
    """
    how: How = "rehearsal" if rehearse else "formula"
    looked = _Collector(job, cluster, plan, how, progress)
    asked, wanted = list(choices(job, wanted)), wanted or Wanted()
    order = _best_first(asked)
    names = list(dict.fromkeys(asked[k].mixing for k in order))[: wanted.rows]
    lighter = wanted.lighter if rehearse else None
    again = [name for name in names if lighter and takes_codec(name)]
    again = [name for name in again if any(each.mixing == name and each.said_codec == NONE for each in asked)]
    mine = [k for k in order if asked[k].mixing in names]
    looked.total = len(mine) + len(again)
    with suppress(_Interrupted):
        for k in mine:
            looked.at(asked[k], k)
        without = dict(looked.made)
        for place, mixing in enumerate(sorted(again), start=len(asked)):
            whole = [
                each for each in without.values() if each.choice.mixing == mixing and each.choice.said_codec == NONE
            ]
            if whole:
                looked.at(replace(min(whole, key=lambda each: each.step_s).choice, codec=lighter), place)
    made = [looked.made[k] for k in sorted(looked.made)]
    return Forecasts(
        all=made,
        refused=dict(looked.refused[k] for k in sorted(looked.refused)),
        alone=best_alone(job, cluster, plan),
        lighter=[looked.made[k] for k in sorted(looked.made) if k >= len(asked)],
        left=looked.total - looked.done,
    )


class _Interrupted(Exception):
    """The user pressed Ctrl-C, and there are results to show."""


class _Collector:
    """Collects forecasts by position, predicting equivalent choices only once."""

    def __init__(self, job: Job, cluster: Cluster, plan: Plan, how: How, progress: Tell) -> None:
        self._job, self._cluster, self._plan, self._progress = job, cluster, plan, progress
        self._how: How = how
        self._known: dict[Any, Forecast] = {}
        self.made: dict[int, Forecast] = {}
        self.refused: dict[int, tuple[str, str]] = {}
        self.total = self.done = 0

    def at(self, choice: Choice, place: int) -> None:
        """Predict `choice`. Raises `_Interrupted` on Ctrl-C."""
        self._progress(self.done, self.total, f"{choice}{self._so_far()}")
        try:
            plan = plan_of(self._job, self._cluster, self._plan, choice)
            ways = communication_pattern(plan)
            key = (choice.mixing, choice.codec, repr(choice.options), ways)
            if key not in self._known or ways is None:
                self._known[key] = forecast_of(self._job, self._cluster, plan, choice, self._how)
            self.made[place] = replace(self._known[key], choice=choice)
        except UserError as error:
            self.refused[place] = str(choice), error.problem
        except KeyboardInterrupt:
            if not any(each.choice.agrees for each in self.made.values()):
                raise
            raise _Interrupted from None
        self.done += 1

    def _so_far(self) -> str:
        complete = [each for each in self.made.values() if each.choice.is_every_step]
        best = min(complete, key=lambda each: each.step_s, default=None)
        return "" if best is None else f"; so far {best.choice} is fastest, {clock(best.step_s)} a step"


def _best_first(asked: Sequence[Choice]) -> list[int]:
    """Indices into `asked`: the `EVERY_STEP` algorithms first, then those that exchange least often."""

    def rank(k: int) -> tuple[bool, int, int]:
        return not asked[k].is_every_step, -rhythm_of({"name": asked[k].mixing, **asked[k].options})[1], k

    return sorted(range(len(asked)), key=rank)


def best_alone(job: Job, cluster: Cluster, plan: Plan) -> Mapping[Objective, tuple[Peer, Forecast]]:
    """Objective → the best single device for the whole batch and its forecast; empty for a one-device plan."""
    if len(plan.peers) == 1:
        return {}
    kinds: dict[tuple[float, ...], Peer] = {}
    for peer in plan.peers:
        device = cluster.device(peer)
        speeds = device.flops, device.memory_bandwidth_bytes_per_s, device.pass_time_s
        kinds.setdefault((*speeds, hourly(cluster, [peer])), peer)
    choice, found = Choice(mixing="none", agrees=False), []
    job = job.with_values({"mixing.group": None})
    for peer in kinds.values():
        by_itself = plan_of(job, cluster, alone(plan, peer), choice)
        found.append((peer, forecast_of(job, cluster, by_itself, choice, "formula")))
    fastest = min(found, key=lambda each: each[1].step_s)
    cheapest = min(found, key=lambda each: (each[1].cost("dollars"), each[1].step_s))
    return {"time": fastest, "dollars": cheapest}


def settle(job: Job, cluster: Cluster, *, progress: Tell = lambda done, total, what: None) -> Job:
    """Resolve ``mixing.policy``, and an "auto" fusion and bucket size.

    Args:
        progress: as in `forecasts_of`.

    Raises:
        UserError: the job cannot be planned, or it minimises dollars and there are no prices.
    """
    try:
        if job.mixing.undecided:
            job = with_policy(job, cluster, progress=progress)
        job = with_measured_gain(job, cluster)
        if job.plan.fuse == AUTO:
            progress(0, 0, "searching for regions to compile")
            job = with_fusion(job, cluster)
        if job.mixing.bucket == AUTO:
            job = with_bucket(job, find(job, cluster, progress=progress))
        return job
    except UserError as error:
        if error.file is not None or error.key is None:
            raise
        raise job.error(error.key, error.problem, hint=error.hint) from error


def forecast_of(job: Job, cluster: Cluster, plan: Plan, choice: Choice, how: How) -> Forecast:
    """For a data-parallel `plan` that has the algorithm of `choice`.

    Raises:
        UserError: it cannot be predicted in this way.
    """
    job = choice.job(job)
    turn = max(rhythm(plan))
    if turn > LONGEST:
        problem = f"its cycle is {turn} steps long, and at most {LONGEST} are simulated"
        raise UserError(problem, key="mixing.name", value=choice.mixing, hint="lower its options in the job")
    made = formula_of(job, cluster, plan)
    prediction = step_time(job, cluster, plan, how, made=made)
    alone = made or formula_of(job, cluster, plan, alone=True)
    assert alone is not None
    ways = (made or prediction).link_bytes
    return Forecast(
        choice=choice,
        formula=made,
        prediction=prediction,
        compute_s=alone.compute_s,
        sent_bytes=sum(ways.values()),
        every=rhythm(plan)[1],
        dollars=dollars_of(cluster, plan, prediction.step_s, ways),
    )
