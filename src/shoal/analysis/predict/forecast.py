"""What a job would come to under each mixing: the time of a step, its bytes, its price, and how we know.

The formula explains; a short rehearsal in timing mode, which runs the workers' own code, gives the number.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, fields, replace
from typing import Any, Literal

from shoal.analysis.predict.buckets import find, with_bucket
from shoal.analysis.predict.choices import (
    EXACT,
    NEAR,
    NONE,
    Choice,
    Wanted,
    alone,
    choices,
    plan_of,
    takes_codec,
    who_sends,
)
from shoal.analysis.predict.formula import HIDDEN, Formula
from shoal.analysis.predict.step import How, formula_of, step_time
from shoal.cluster import Cluster
from shoal.core import loading
from shoal.core.plan import Plan, Prediction
from shoal.core.world import Peer
from shoal.errors import UserError
from shoal.job import AUTO, Job
from shoal.planners import planning
from shoal.simulation.jobs.steady_state import LONGEST, rhythm, rhythm_of
from shoal.utils.units import show_seconds

Objective = Literal["time", "dollars"]
Progress = Callable[[int, int, str], None]
"""``progress(done, total, next)``."""


@dataclass(frozen=True, slots=True, kw_only=True, init=False)
class Forecast:
    """One mixing's prediction.

    Args:
        formula: None for a mixing whose formula we do not have.
        prediction: the number to go by, and how it is known. By default that of `rehearsed_s`, else the formula's.
        sent_bytes: of a step, all workers together.
        every: steps from one exchange to the next; more than 1 where workers take local steps.
        dollars: of a step; None where the cluster file has no prices.
    """

    choice: Choice
    formula: Formula | None
    prediction: Prediction
    compute_s: float
    sent_bytes: float
    every: int
    dollars: float | None

    def __init__(
        self,
        *,
        choice: Choice,
        formula: Formula | None,
        compute_s: float,
        sent_bytes: float,
        every: int,
        dollars: float | None,
        prediction: Prediction | None = None,
        rehearsed_s: float | None = None,
    ) -> None:
        if rehearsed_s is not None:
            prediction = Prediction(step_s=rehearsed_s, source="rehearsal", loads={})
        elif prediction is None:
            if formula is None:
                raise TypeError("a forecast needs a prediction, rehearsed_s or a formula")
            prediction = Prediction(
                step_s=formula.step_s, source="formula" if formula.sharp else "rough formula", loads={}
            )
        values = (choice, formula, prediction, compute_s, sent_bytes, every, dollars)
        for known, value in zip(fields(self), values, strict=True):
            object.__setattr__(self, known.name, value)

    @property
    def step_s(self) -> float:
        return self.prediction.step_s

    @property
    def source(self) -> str:
        """How `step_s` is known."""
        return self.prediction.source

    @property
    def rehearsed_s(self) -> float | None:
        """None where nothing was rehearsed."""
        return self.step_s if self.source == "rehearsal" else None

    def cost(self, objective: Objective) -> float:
        """Of a step, in seconds or dollars; infinite where there are no prices."""
        if objective == "time":
            return self.step_s
        return math.inf if self.dollars is None else self.dollars

    @property
    def exposed_s(self) -> float:
        """Seconds by which communication, and waiting for others, make a step longer than the slowest's computing."""
        return max(0.0, self.step_s - self.compute_s)

    @property
    def hidden(self) -> bool:
        """Does communication hide behind computing?"""
        return self.exposed_s <= HIDDEN * self.compute_s

    def to_json(self) -> dict[str, Any]:
        """Everything, in seconds, bytes and dollars per step."""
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
    """All of a job's, in the order of the registry, and why the others are not among them.

    Args:
        alone: by objective the device that does best if it computes the whole batch by itself, and its step; empty
            where there is no other device.
        lighter: those of `all` that were only looked at to show what fewer bytes would bring (`Wanted.lighter`).
        left: choices that were not looked at any more, since a person pressed Ctrl-C.
    """

    all: Sequence[Forecast]
    refused: Mapping[str, str]
    alone: Mapping[Objective, tuple[Peer, Forecast]] = field(default_factory=dict)
    lighter: Sequence[Forecast] = ()
    left: int = 0

    def better_than_alone(self, objective: Objective) -> Sequence[Forecast]:
        """Those that come to train one model and beat the best device `alone`, the best first."""
        bar = self.alone[objective][1].cost(objective)
        return sorted(
            (each for each in self.all if each.choice.agrees and each.cost(objective) < bar),
            key=lambda each: each.cost(objective),
        )

    def near(self, objective: Objective) -> Forecast | None:
        """That of `NEAR`, where it is better than the best exact one."""
        found = [each for each in self.all if each.choice.mixing == NEAR and self.any_exact]
        least = min(found, key=lambda each: each.cost(objective), default=None)
        return least if least and least.cost(objective) < self.best(objective).cost(objective) else None

    @property
    def any_exact(self) -> bool:
        return any(each.choice.exact for each in self.all)

    def best(self, objective: Objective, *, exact: bool = True) -> Forecast:
        """The least, of equals the first: among `EXACT` mixings with nothing encoded, or among all that agree.

        Raises:
            UserError: there is none, or dollars are asked for and there are no prices.
        """
        fit = [each for each in self.all if (each.choice.exact if exact else each.choice.agrees)]
        if not fit:
            reasons = "; ".join(f"{name}: {why}" for name, why in self.refused.items())
            reasons = reasons or "with those that were looked at every worker trains a model of its own"
            hint = f"look at one of {', '.join(EXACT)}" if exact else "name one of `shoal list mixing`"
            raise UserError(f"no mixing fits ({reasons})", key="mixing.name", hint=hint)
        if objective == "dollars":
            fit = [each for each in fit if each.dollars is not None]
            if not fit:
                raise no_prices()
        return min(fit, key=lambda each: each.cost(objective))


def forecasts(
    job: Job,
    cluster: Cluster,
    *,
    rehearse: bool = True,
    wanted: Wanted | None = None,
    loaded: loading.LoadedJob | None = None,
    progress: Progress = lambda done, total, what: None,
) -> Forecasts:
    """Predict a data-parallel job under every mixing that it could use.

    Args:
        rehearse: find the step time in the virtual world; otherwise by formula, where there is one.
        wanted: look at these alone.
        progress: called with (choices done, of how many, the next).

    Raises:
        UserError: the job cannot be planned.
    """
    base = Choice(mixing="all-reduce").job(job)
    plan = planning.plan(base, cluster, loaded=loaded)
    return forecasts_of(job, cluster, plan, rehearse=rehearse, wanted=wanted, progress=progress)


def forecasts_of(
    job: Job,
    cluster: Cluster,
    plan: Plan,
    *,
    rehearse: bool = True,
    wanted: Wanted | None = None,
    progress: Progress = lambda done, total, what: None,
) -> Forecasts:
    """As `forecasts`, for a data-parallel plan that there is already; its own mixing does not matter.

    Args:
        progress: called with (choices done, of how many, the next).
    """
    how: How = "rehearsal" if rehearse else "formula"
    looked = _Looked(job, cluster, plan, how, progress)
    asked, wanted = list(choices(job, wanted)), wanted or Wanted()
    order = _best_first(asked)
    names = list(dict.fromkeys(asked[k].mixing for k in order))[: wanted.rows]
    lighter = wanted.lighter if rehearse else None
    again = [name for name in names if lighter and takes_codec(name)]
    again = [name for name in again if any(each.mixing == name and each.said_codec == NONE for each in asked)]
    mine = [k for k in order if asked[k].mixing in names]
    looked.total = len(mine) + len(again)
    with suppress(_Enough):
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


class _Enough(Exception):
    """A person has pressed Ctrl-C, and there is something to show."""


class _Looked:
    """The choices that were looked at, each under its place. What is the same is looked at once."""

    def __init__(self, job: Job, cluster: Cluster, plan: Plan, how: How, progress: Progress) -> None:
        self._job, self._cluster, self._plan, self._progress = job, cluster, plan, progress
        self._how: How = how
        self._known: dict[Any, Forecast] = {}
        self.made: dict[int, Forecast] = {}
        self.refused: dict[int, tuple[str, str]] = {}
        self.total = self.done = 0

    def at(self, choice: Choice, place: int) -> None:
        """Raises:
        _Enough: Ctrl-C was pressed.
        """
        self._progress(self.done, self.total, f"{choice}{self._so_far()}")
        try:
            plan = plan_of(self._job, self._cluster, self._plan, choice)
            ways = who_sends(plan)
            key = (choice.mixing, choice.codec, repr(choice.options), ways)
            if key not in self._known or ways is None:
                self._known[key] = _forecast(self._job, self._cluster, plan, choice, self._how)
            self.made[place] = replace(self._known[key], choice=choice)
        except UserError as error:
            self.refused[place] = str(choice), error.problem
        except KeyboardInterrupt:
            if not any(each.choice.exact for each in self.made.values()):
                raise
            raise _Enough from None
        self.done += 1

    def _so_far(self) -> str:
        exact = [each for each in self.made.values() if each.choice.exact]
        best = min(exact, key=lambda each: each.step_s, default=None)
        return "" if best is None else f"; so far {best.choice} is fastest, {show_seconds(best.step_s)} a step"


def _best_first(asked: Sequence[Choice]) -> list[int]:
    """Places in `asked`: first what gives what the job says, then what exchanges least often."""

    def rank(k: int) -> tuple[bool, int, int]:
        return not asked[k].exact, -rhythm_of({"name": asked[k].mixing, **asked[k].options})[1], k

    return sorted(range(len(asked)), key=rank)


def best_alone(job: Job, cluster: Cluster, plan: Plan) -> Mapping[Objective, tuple[Peer, Forecast]]:
    """By objective the device of a data-parallel plan that does best if it computes the whole batch by itself, and what
    a step of that comes to; nothing where one does so anyway."""
    if len(plan.peers) == 1:
        return {}
    kinds: dict[tuple[float, ...], Peer] = {}
    for peer in plan.peers:
        device = cluster.device(peer)
        kinds.setdefault((device.flops, device.memory_bandwidth_bytes_per_s, hourly(cluster, [peer])), peer)
    choice, found = Choice(mixing="none", agrees=False), []
    job = job.model_copy(update={"mixing": job.mixing.model_copy(update={"group": None})})
    for peer in kinds.values():
        by_itself = plan_of(job, cluster, alone(plan, peer), choice)
        found.append((peer, _forecast(job, cluster, by_itself, choice, "formula")))
    fastest = min(found, key=lambda each: each[1].step_s)
    cheapest = min(found, key=lambda each: (each[1].cost("dollars"), each[1].step_s))
    return {"time": fastest, "dollars": cheapest}


def settle(job: Job, cluster: Cluster, *, progress: Progress = lambda done, total, what: None) -> Job:
    """`job` with the mixing that is best by its objective, and with the best blocks, if it leaves these open.

    Args:
        progress: as of `forecasts`.

    Raises:
        UserError: as `Forecasts.best`.
    """
    try:
        if job.mixing.name == AUTO:
            found = forecasts(job, cluster, wanted=Wanted(mixings=EXACT), progress=progress)
            job = found.best(job.plan.objective).choice.job(job)
        if job.mixing.bucket == AUTO:
            job = with_bucket(job, find(job, cluster, progress=progress))
        return job
    except UserError as error:
        if error.file is not None or error.key is None:
            raise
        raise job.error(error.key, error.problem, hint=error.hint) from error


def hourly(cluster: Cluster, peers: Sequence[Peer]) -> float:
    """Dollars per hour of these devices and the hosts that they are on."""
    hosts = {cluster.device(peer).host for peer in peers}
    devices = sum(cluster.device(peer).price_per_hour for peer in peers)
    return devices + sum(cluster.hosts[host].price_per_hour for host in hosts)


def _forecast(job: Job, cluster: Cluster, plan: Plan, choice: Choice, how: How) -> Forecast:
    job = choice.job(job)
    turn = max(rhythm(plan))
    if turn > LONGEST:
        problem = f"it takes {turn} steps to repeat itself, and at most {LONGEST} are rehearsed"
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


def no_prices() -> UserError:
    """For whoever asks for the least dollars then."""
    hint = "write price_per_hour at hosts or devices, or price at links, into the cluster file"
    return UserError("the cluster has no prices", key="plan.objective", value="dollars", hint=hint)


def dollars_of(cluster: Cluster, plan: Plan, step_s: float, ways: Mapping[tuple[Peer, Peer], float]) -> float | None:
    """Of a step: its time at the devices' and hosts' prices, and its bytes at the links'."""
    rent = hourly(cluster, plan.peers) / 3600.0
    priced = any(cluster.link(a, b).price_per_byte for a in cluster.peers for b in cluster.peers if a != b)
    if not rent and not priced:
        return None
    return rent * step_s + sum(nbytes * cluster.link(*way).price_per_byte for way, nbytes in ways.items())
