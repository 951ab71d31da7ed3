"""Predicts what friends are worth: the speed-up at equal loss over the host alone, once all of them have joined.

It asks the code that decides in a run: the host's arrangement, and then the tuner of replicas or the planner of a pool.
Where a run measures a member's passes, this replays them.
"""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from dataclasses import dataclass, replace

from shoal.cluster import Cluster
from shoal.cluster.cards import LATENCY_S, Card, device_names, homes
from shoal.core.graph.layers import repeated
from shoal.errors import Notice
from shoal.job import Job
from shoal.runtime.elastic.layout import is_pooled
from shoal.runtime.elastic.replicas.choice_text import describe
from shoal.runtime.elastic.replicas.tuning import Tuner, is_adaptive
from shoal.runtime.preparation.arrangement import Arrangement, Arranger
from shoal.runtime.preparation.defaults import open_defaults
from shoal.runtime.preparation.holding import FROZEN, Holder
from shoal.utils.text import plural


@dataclass(frozen=True, slots=True, kw_only=True)
class Member:
    """A machine. Its times are None if it cannot train the model by itself.

    Args:
        step_s, single_s: for a step with the whole batch, and with a single sample.
        offloads: it keeps weights or activations in main memory.
    """

    name: str
    card: str
    step_s: float | None
    single_s: float | None = None
    offloads: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Worth:
    """A prediction. Times are seconds for the progress of one step with exact gradients.

    Args:
        weights: how the host alone holds the model, and why.
        frozen: the format of the frozen weights.
        alone_s: None if the host cannot train alone.
        together_s: None if the members cannot train together either.
        method: how they train together.
        in_nf4: the same with quantised weights, if the host takes exact ones that a friend's card cannot hold.
    """

    steps: int
    tokens_per_step: int
    weights: str
    frozen: str
    members: tuple[Member, ...]
    alone_s: float | None
    together_s: float | None
    method: str
    in_nf4: Worth | None = None

    @property
    def worth(self) -> float | None:
        return None if self.alone_s is None or self.together_s is None else self.alone_s / self.together_s


class Homes:
    """Plans a job for home computers with named cards, once for each card and format of the weights.

    Args:
        job: as ``shoal finetune`` has chosen it, with its steps.
    """

    def __init__(self, job: Job, uplink_bytes_per_s: float) -> None:
        self.job = job
        self.uplink_bytes_per_s = uplink_bytes_per_s
        self.arranger = Arranger(job.with_values({"plan.name": "data-parallel"}), elsewhere=True)
        self._layers = len(repeated(self.arranger.model))
        self._alone: dict[tuple[Card, str], Arrangement | None] = {}

    def cluster(self, cards: Sequence[Card]) -> Cluster:
        return homes(cards, self.uplink_bytes_per_s, layers=self._layers)

    def decide(self, host: Card, *, may_quantise: bool) -> tuple[str, str]:
        """The format of the weights that a host with this card takes, and the line that explains it."""
        decision = Holder(self.arranger).decide(
            self.cluster([host]), may_quantise=may_quantise, may_split=False, precision=_precision(host)
        )
        frozen = decision.settings.get(FROZEN, self.job.model.adapt.frozen)
        if decision.arrangement is not None or not decision.fits:
            self._alone[host, frozen] = decision.arrangement
        return frozen, decision.text

    def alone(self, card: Card, frozen: str) -> Arrangement | None:
        """None if the card cannot train the whole model."""
        if (card, frozen) not in self._alone:
            job = _stored_as(self.arranger.job, frozen)
            self._alone[card, frozen] = self.arranger.whole(job, self.cluster([card]), _precision(card))
        return self._alone[card, frozen]


def predict_worth(job: Job, cards: Sequence[Card], uplink_bytes_per_s: float, *, may_quantise: bool) -> Worth:
    """The worth of the friends with the later `cards` to a host with the first.

    Args:
        job: as ``shoal finetune`` has chosen it, with its steps.

    Raises:
        UserError: the job cannot be planned.
    """
    group = Homes(job, uplink_bytes_per_s)
    with warnings.catch_warnings(action="ignore", category=Notice):
        asks_for_pool = is_pooled(open_defaults(job))
    may_quantise = may_quantise and not asks_for_pool
    frozen, weights = group.decide(cards[0], may_quantise=may_quantise)
    prediction = _with_format(group, cards, frozen, weights, as_pool=asks_for_pool)
    is_tight = any(friend.step_s is None or friend.offloads for friend in prediction.members[1:])
    if may_quantise and frozen != "nf4" and is_tight and prediction.alone_s is not None:
        return replace(prediction, in_nf4=_with_format(group, cards, "nf4", "quantised for the friends' sake"))
    return prediction


def _with_format(group: Homes, cards: Sequence[Card], frozen: str, weights: str, *, as_pool: bool = False) -> Worth:
    names = device_names(len(cards))
    arrangements = {name: group.alone(card, frozen) for name, card in zip(names, cards, strict=True)}
    members = [_member(name, card, arrangements[name]) for name, card in zip(names, cards, strict=True)]
    prediction = Worth(
        steps=group.job.run.steps,
        tokens_per_step=group.arranger.tokens_per_step,
        weights=weights,
        frozen=frozen,
        members=tuple(members),
        alone_s=members[0].step_s,
        together_s=None,
        method="",
    )
    if as_pool or prediction.alone_s is None:
        return _as_pool(prediction, group.arranger.in_stages(_stored_as(group.job, frozen), group.cluster(cards)))
    replicas = {name: arrangement for name, arrangement in arrangements.items() if arrangement is not None}
    return _as_replicas(prediction, replicas, group.uplink_bytes_per_s)


def _stored_as(job: Job, frozen: str) -> Job:
    return job if frozen == job.model.adapt.frozen else job.with_values({FROZEN: frozen})


def _member(name: str, card: Card, alone: Arrangement | None) -> Member:
    if alone is None:
        return Member(name=name, card=card.name, step_s=None)
    single_s = alone.replicas[0].seconds(1)
    return Member(name=name, card=card.name, step_s=alone.step_s, single_s=single_s, offloads=alone.offloads)


def _precision(card: Card) -> str:
    return "bfloat16" if card.bfloat16 else "float16"


def _as_pool(prediction: Worth, pool: Arrangement | None) -> Worth:
    if pool is None:
        return replace(prediction, method="even together, these cards have too little memory")
    layout = " and ".join(plural(len({*route.devices}), "stage") for route in pool.plan.routes)
    codecs = " and ".join(sorted({*pool.plan.codecs.values()}))
    method = f"a pool of {layout}" + (f", which send {codecs}" if codecs else "")
    return replace(prediction, together_s=pool.step_s, method=method)


def _as_replicas(prediction: Worth, replicas: dict[str, Arrangement], uplink_bytes_per_s: float) -> Worth:
    """The first of `replicas` is the host's."""
    alone = _tuner(dict([*replicas.items()][:1]), uplink_bytes_per_s)
    together = _tuner(replicas, uplink_bytes_per_s)
    choice = together.choose()
    method = describe(together, choice) or "the host trains alone"
    return replace(prediction, alone_s=alone.choose().cost_s, together_s=choice.cost_s, method=method)


def _tuner(replicas: dict[str, Arrangement], uplink_bytes_per_s: float) -> Tuner:
    host = next(iter(replicas.values()))
    job = host.job
    link = LATENCY_S, uplink_bytes_per_s
    costs = {name: arrangement.replicas[0] for name, arrangement in replicas.items()}
    return Tuner(
        plan=host.plan,
        micro=min(replica.job.batch.micro for replica in replicas.values()),
        speeds={name: cost.speed for name, cost in costs.items()},
        costs=costs,
        links={name: dict.fromkeys(replicas, link) for name in replicas},
        fixed=job.mixing.extra if is_adaptive(job) else None,
        steps=job.run.steps,
    )
