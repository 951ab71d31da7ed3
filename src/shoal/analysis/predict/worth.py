"""Predicts what friends are worth: the speed-up at equal loss over the host alone, once all of them have joined.

It asks the code that decides in a run: the host's arrangement, and then `decide` with the reports that the members
would send. Where a run measures a member's passes, this replays them.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from shoal.cluster import Cluster
from shoal.cluster.cards import MOST_CARDS, OPERATORS_PER_LAYER, OPERATORS_PER_NEW_LAYER, Card, device_names, homes
from shoal.cluster.pass_cost import PassCost
from shoal.core.graph.layers import repeated
from shoal.core.streaming import has_lean_state
from shoal.core.world import Peer
from shoal.elastic.decision import Decision, Role, decide
from shoal.elastic.layout import is_pooled
from shoal.elastic.replicas.assignment import Assignment
from shoal.elastic.replicas.bases import MOST_PARTINGS
from shoal.elastic.replicas.member_state import MemberState
from shoal.elastic.replicas.rules import ReplicaRules
from shoal.elastic.reports import Compute, MemberLinks, MemberReport, Wishes
from shoal.elastic.stages import pool_plans
from shoal.elastic.stages.machines import PoolMachine
from shoal.elastic.stages.messages import StageState
from shoal.elastic.stages.rules import StageRules, placement_of
from shoal.errors import Notice
from shoal.job import Job
from shoal.job.tables import Compression
from shoal.mixing.pricing.cut_costs import cut_steps, unmeasured_codecs
from shoal.mixing.pricing.group_links import Sizes
from shoal.mixing.pricing.job_prices import round_byte_s, trains_all_weights
from shoal.mixing.pricing.loss_costs import worth_range
from shoal.mixing.pricing.prices import LINK_LOAD
from shoal.preparation.arrangement import Arrangement, Arranger, Replica, pooled_job
from shoal.preparation.defaults import open_defaults
from shoal.preparation.holding import FROZEN, Holder
from shoal.preparation.resources import less_overhead
from shoal.processes.monitors import checkpoint_bytes
from shoal.utils.text import plural

NOTICEABLE = 1.02
"""The least gain for which more friends are said to help."""
WEIGHT_BYTES = 4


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
        step_s: the time of one of their steps, whatever its progress and however many of the job's it covers.
        steps_per_exact_step: the price in loss that `together_s` includes.
        roles: of the members that can take part.
        method: how they train together.
        unmeasured: the respects in which `together_s` is extrapolated from the measured costs in loss.
        sent_bytes: what each worker uploads for the progress of one step, and also downloads; None in a pool.
        disk_bytes: what a member's checkpoints and copies of earlier weights take.
        corpus_bytes: the tokens that the run trains on, if members get only their own shards.
        with_more: the size of a group with further cards like the last → its worth, up to the size beyond which one
            more friend does not help. None if that was not predicted.
        with_more_ranges: the same sizes → their `worth_range`.
        unmeasured_with_more: the further respects in which those are extrapolated.
        in_nf4: the same with quantised weights, if the host takes exact ones that a friend's card cannot hold.
    """

    steps: int
    tokens_per_step: int
    weights: str
    frozen: str
    members: tuple[Member, ...]
    alone_s: float | None
    together_s: float | None
    step_s: float | None = None
    steps_per_exact_step: float = 1.0
    roles: Mapping[Peer, Role] = field(default_factory=dict[Peer, Role])
    method: str
    unmeasured: Sequence[str] = ()
    sent_bytes: float | None = None
    disk_bytes: float | None = None
    corpus_bytes: int | None = None
    with_more: Mapping[int, float] | None = None
    with_more_ranges: Mapping[int, tuple[float, float]] | None = None
    unmeasured_with_more: Sequence[str] = ()
    in_nf4: Worth | None = None

    @property
    def worth(self) -> float | None:
        return None if self.alone_s is None or self.together_s is None else self.alone_s / self.together_s

    @property
    def worth_range(self) -> tuple[float, float] | None:
        """The lowest and the highest likely `worth`. Only the cost in loss is taken to be uncertain."""
        return None if self.worth is None else worth_range(self.worth, self.steps_per_exact_step)


class Homes:
    """Plans a job for home computers with named cards, once for each card and format of the weights.

    Args:
        job: as ``shoal finetune`` has chosen it, with its steps.
        main_bytes: as for `homes`.
        corpus_bytes: the tokens of the run, if the host sends each member its shards.
    """

    def __init__(
        self, job: Job, uplink_bytes_per_s: float, *, main_bytes: float = 0.0, corpus_bytes: int | None = None
    ) -> None:
        self.job = job
        self.uplink_bytes_per_s = uplink_bytes_per_s
        self.corpus_bytes = corpus_bytes
        self._main_bytes = main_bytes
        self.arranger = Arranger(
            job.with_values({"plan.name": "data-parallel", "compress": Compression()}), elsewhere=True
        )
        self._layers = len(repeated(self.arranger.model))
        self._alone: dict[tuple[Card, str], Arrangement | None] = {}

    def cluster(self, cards: Sequence[Card]) -> Cluster:
        model = self.job.model
        is_new = model.pretrained is None and model.uses_transformers and model.adapt.name == "none"
        operators = OPERATORS_PER_NEW_LAYER if is_new else OPERATORS_PER_LAYER
        return homes(
            cards, self.uplink_bytes_per_s, layers=self._layers, operators=operators, main_bytes=self._main_bytes
        )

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


def predict_worth(
    job: Job,
    cards: Sequence[Card],
    uplink_bytes_per_s: float,
    *,
    may_quantise: bool,
    looks_ahead: bool = False,
    main_bytes: float = 0.0,
) -> Worth:
    """As `group_worth`, for the `Homes` of `job`."""
    group = Homes(job, uplink_bytes_per_s, main_bytes=main_bytes)
    return group_worth(group, cards, may_quantise=may_quantise, looks_ahead=looks_ahead)


def asks_for_pool(job: Job) -> bool:
    with warnings.catch_warnings(action="ignore", category=Notice):
        return is_pooled(open_defaults(job))


def group_worth(group: Homes, cards: Sequence[Card], *, may_quantise: bool, looks_ahead: bool = False) -> Worth:
    """The worth of the friends with the later `cards` to a host with the first.

    Args:
        looks_ahead: predict `Worth.with_more` too, unless the members form a pool.

    Raises:
        UserError: the job cannot be planned.
    """
    as_pool = asks_for_pool(group.job)
    may_quantise = may_quantise and not as_pool
    frozen, weights = group.decide(cards[0], may_quantise=may_quantise)
    prediction = _with_format(group, cards, frozen, weights, as_pool=as_pool)
    if looks_ahead and not as_pool and prediction.worth is not None:
        prediction = _with_more(group, cards, prediction)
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
        corpus_bytes=group.corpus_bytes,
    )
    if as_pool or prediction.alone_s is None:
        return _as_pool(prediction, _stored_as(group.job, frozen), group.cluster(cards))
    replicas = {name: arrangement for name, arrangement in arrangements.items() if arrangement is not None}
    return _with_shards(_as_replicas(prediction, replicas, group.cluster(cards)), group.uplink_bytes_per_s)


def _with_shards(prediction: Worth, uplink_bytes_per_s: float) -> Worth:
    """The host's uplink carries the friends' shards beside its updates."""
    workers = sum(role is Role.WORKER for role in prediction.roles.values())
    if not prediction.corpus_bytes or prediction.together_s is None or workers < 2:
        return prediction
    shard_bytes = prediction.corpus_bytes / prediction.steps * prediction.steps_per_exact_step * (1 - 1 / workers)
    busy_s = (shard_bytes + (prediction.sent_bytes or 0.0)) / (LINK_LOAD * uplink_bytes_per_s)
    return replace(prediction, together_s=min(prediction.alone_s or math.inf, max(prediction.together_s, busy_s)))


def _with_more(group: Homes, cards: Sequence[Card], given: Worth) -> Worth:
    """Adds `Worth.with_more`. The group is doubled for as long as that helps; cards that stay idle do not count."""
    card = cards[-1]
    worths: dict[int, float] = {}
    ranges: dict[int, tuple[float, float]] = {}
    unmeasured: list[str] = []
    size = len(cards)
    best = given.worth or 0.0
    while size < MOST_CARDS:
        size = min(2 * size, MOST_CARDS)
        larger = _with_format(group, [*cards, *[card] * (size - len(cards))], given.frozen, given.weights)
        if larger.worth is None or larger.worth < NOTICEABLE * best:
            break
        best = larger.worth
        working = sum(each.card == card.name and larger.roles.get(each.name) is Role.WORKER for each in larger.members)
        members = len(cards) + max(1, working - cards.count(card))
        worths[members] = best
        ranges[members] = worth_range(best, larger.steps_per_exact_step)
        unmeasured = [each for each in larger.unmeasured if each not in given.unmeasured]
    return replace(given, with_more=worths, with_more_ranges=ranges, unmeasured_with_more=unmeasured)


def _stored_as(job: Job, frozen: str) -> Job:
    return job if frozen == job.model.adapt.frozen else job.with_values({FROZEN: frozen})


def _member(name: str, card: Card, alone: Arrangement | None) -> Member:
    if alone is None:
        return Member(name=name, card=card.name, step_s=None)
    single_s = alone.replicas[0].seconds(1)
    return Member(name=name, card=card.name, step_s=alone.step_s, single_s=single_s, offloads=alone.offloads)


def _precision(card: Card) -> str:
    return "bfloat16" if card.bfloat16 else "float16"


def _as_pool(prediction: Worth, job: Job, cluster: Cluster) -> Worth:
    reports: dict[Peer, MemberReport[StageState]] = {}
    for peer in cluster.peers:
        machine = PoolMachine.of(less_overhead(cluster), peer, {})
        compute = Compute(machine=peer, device=machine.device, host=machine.host)
        reports[peer] = MemberReport(held=StageState(), compute=compute, links=_links(cluster, peer))
    with warnings.catch_warnings(action="ignore", category=Notice):
        decision = decide(reports, None, StageRules(pooled_job(job)))
    if decision.order is None:
        return replace(prediction, method=f"even together, these cards cannot train: {decision.lacking}")
    plan = placement_of(decision.order).plan
    layout = " and ".join(plural(len({*route.devices}), "stage") for route in plan.routes)
    codecs = " and ".join(sorted({*plan.codecs.values()}))
    method = f"a pool of {layout}" + (f", which send {codecs}" if codecs else "")
    step_s = float(pool_plans.step_s(plan, cluster))
    return replace(
        prediction,
        together_s=step_s * cut_steps(plan),
        step_s=step_s,
        steps_per_exact_step=cut_steps(plan),
        roles=decision.roles,
        method=method,
        unmeasured=unmeasured_codecs(plan),
    )


def replica_decisions(
    replicas: Mapping[Peer, Arrangement], cluster: Cluster
) -> tuple[Decision[Assignment], Decision[Assignment]]:
    """Those of the host alone, and of all members. The first of `replicas` is the host's."""
    host, arrangement = next(iter(replicas.items()))
    rules = ReplicaRules(arrangement.job, arrangement.plan)
    held = MemberState(met=(0,) * len(arrangement.plan.blocks))
    reports = {
        peer: MemberReport(
            held=held,
            compute=_compute(peer, replicas[peer]),
            links=_links(cluster, peer),
            wishes=Wishes(is_host=peer == host),
        )
        for peer in sorted(replicas)
    }
    return decide({host: reports[host]}, None, rules), decide(reports, None, rules)


def _as_replicas(prediction: Worth, replicas: Mapping[Peer, Arrangement], cluster: Cluster) -> Worth:
    alone, together = replica_decisions(replicas, cluster)
    assert alone.order is not None
    assert together.order is not None
    choice = together.order.choice
    hosted = next(iter(replicas.values()))
    sizes = Sizes(hosted.plan.blocks)
    return replace(
        prediction,
        sent_bytes=choice.method.sent_bytes(sizes, len(choice.workers)) / (choice.stride * choice.progress),
        disk_bytes=_disk_bytes(hosted),
        alone_s=alone.order.choice.cost_s,
        together_s=together.order.choice.cost_s,
        step_s=together.order.choice.step_s,
        steps_per_exact_step=1 / choice.progress,
        roles=together.roles,
        method=together.reason or "the host trains alone",
        unmeasured=choice.unmeasured(steps=prediction.steps, all_weights=trains_all_weights(hosted.job)),
    )


def _disk_bytes(hosted: Arrangement) -> float:
    """One more checkpoint is written before the oldest is removed, and the last sound one may be kept beside them."""
    elements = Sizes(hosted.plan.blocks).numel
    checkpoints = (hosted.job.run.keep + 2) * (checkpoint_bytes(hosted.job, hosted.plan) + 2 * WEIGHT_BYTES * elements)
    return checkpoints + (MOST_PARTINGS * WEIGHT_BYTES + 1) * elements


@dataclass(frozen=True, kw_only=True)
class _ReplayedCost(PassCost):
    """The passes of `replica`, whose number and sizes depend on the lengths of the records."""

    replica: Replica

    def seconds(self, samples: float, passes: int | None = None) -> float:
        return self.replica.seconds(samples) - self.replica.update_s


def _compute(peer: Peer, alone: Arrangement) -> Compute:
    (replica,) = alone.replicas
    cost = _ReplayedCost(sample_s=1 / replica.speed, micro=alone.job.batch.size, replica=replica)
    return Compute(
        machine=peer,
        speed=cost.speed,
        pass_cost=cost,
        micro=alone.job.batch.micro,
        update_s=replica.update_s,
        memory_byte_s=round_byte_s(replica.device, alone.plan, replica.segment),
        is_lean=has_lean_state(replica.segment),
    )


def _links(cluster: Cluster, peer: Peer) -> MemberLinks:
    links = {other: cluster.link(peer, other) for other in cluster.peers if other != peer}
    return MemberLinks(near={other: (link.latency_s, link.bandwidth_bytes_per_s) for other, link in links.items()})
