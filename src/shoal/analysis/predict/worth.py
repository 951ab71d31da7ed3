"""Predicts what friends are worth: the speed-up at equal loss over the host alone, once all of them have joined.

It asks the code that decides in a run: the host's arrangement, and then the tuner of replicas or the planner of a pool.
"""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from dataclasses import dataclass, replace

from shoal.cluster.cards import LATENCY_S, Card, device_names, homes
from shoal.errors import Notice
from shoal.job import Job
from shoal.runtime.elastic.choice_text import describe
from shoal.runtime.elastic.elastic_pipeline import is_pooled
from shoal.runtime.elastic.tuning import Tuner, is_adaptive
from shoal.runtime.launch.preparation.arrangement import Arrangement, Arranger
from shoal.runtime.launch.preparation.defaults import open_defaults
from shoal.runtime.launch.preparation.holding import Holder
from shoal.utils.text import plural


@dataclass(frozen=True, slots=True, kw_only=True)
class Member:
    """A machine. `step_s` is its time for a whole step; None if it cannot train the model by itself."""

    name: str
    card: str
    step_s: float | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Worth:
    """A prediction. Times are seconds for the progress of one step with exact gradients.

    Args:
        weights: how the host alone holds the model, and why.
        frozen: the format of the frozen weights.
        alone_s: None if the host cannot train alone.
        together_s: None if the members cannot train together either.
        method: how they train together.
    """

    steps: int
    tokens_per_step: int
    weights: str
    frozen: str
    members: tuple[Member, ...]
    alone_s: float | None
    together_s: float | None
    method: str

    @property
    def worth(self) -> float | None:
        return None if self.alone_s is None or self.together_s is None else self.alone_s / self.together_s


def predict_worth(job: Job, cards: Sequence[Card], uplink_bytes_per_s: float, *, may_quantise: bool) -> Worth:
    """The worth of the friends with the later `cards` to a host with the first.

    Args:
        job: as ``shoal finetune`` has chosen it, with its steps.

    Raises:
        UserError: the job cannot be planned.
    """
    whole_job = job.with_values({"plan.name": "data-parallel"})
    arranger = Arranger(whole_job)
    with warnings.catch_warnings(action="ignore", category=Notice):
        asks_for_pool = is_pooled(open_defaults(job))
    host = cards[0]
    decision = Holder(arranger).decide(
        homes([host], uplink_bytes_per_s),
        may_quantise=may_quantise and not asks_for_pool,
        may_split=False,
        precision=_precision(host),
    )
    job = job.with_values(decision.settings)
    whole_job = whole_job.with_values(decision.settings)
    alone: dict[Card, Arrangement | None] = {}
    if decision.arrangement is not None or not decision.fits:
        alone[host] = decision.arrangement
    for card in cards:
        if card not in alone:
            alone[card] = arranger.whole(whole_job, homes([card], uplink_bytes_per_s), _precision(card))
    arrangements = {name: alone[card] for name, card in zip(device_names(len(cards)), cards, strict=True)}
    members = [
        Member(name=name, card=card.name, step_s=arrangement and arrangement.step_s)
        for (name, arrangement), card in zip(arrangements.items(), cards, strict=True)
    ]
    prediction = Worth(
        steps=job.run.steps,
        tokens_per_step=arranger.tokens_per_step,
        weights=decision.text,
        frozen=job.model.adapt.frozen,
        members=tuple(members),
        alone_s=members[0].step_s,
        together_s=None,
        method="",
    )
    if asks_for_pool or alone[host] is None:
        return _as_pool(prediction, arranger.in_stages(job, homes(cards, uplink_bytes_per_s)))
    replicas = {name: arrangement for name, arrangement in arrangements.items() if arrangement is not None}
    return _as_replicas(prediction, replicas, uplink_bytes_per_s)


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
    return Tuner(
        plan=host.plan,
        micro=min(replica.job.batch.micro for replica in replicas.values()),
        speeds={name: job.batch.size / replica.step_s for name, replica in replicas.items()},
        links={name: dict.fromkeys(replicas, link) for name in replicas},
        fixed=job.mixing.extra if is_adaptive(job) else None,
        steps=job.run.steps,
    )
