"""Federated learning: sampled members take local steps, and a server optimizer applies their weighted mean update.

    each round, for i in a sample S    x_i <- theta;  H steps on  loss_i(x) + mu / 2 |x - theta|^2
                                       delta = sum_S n_i (x_i - theta) / sum_S n_i
    FedAvg, FedProx (mu > 0)           theta <- theta + eta delta
    FedAdam                            m <- b1 m + (1 - b1) delta;  v <- b2 v + (1 - b2) delta^2, from tau^2
                                       theta <- theta + eta m / (sqrt(v) + tau)

theta is the global model and n_i the size of member i's training set. The first member aggregates, and broadcasts
delta. Every member takes the server's step, so any can take over; a round that a failure interrupts is repeated.
Evaluation, export and state transfers use theta. Codecs get error feedback. docs/reference/privacy.md says what never
leaves a member, and describes `secure` and `privacy`.

Sources: McMahan et al., "Communication-Efficient Learning of Deep Networks from Decentralized Data", AISTATS 2017; Li
et al., "Federated Optimization in Heterogeneous Networks", MLSys 2020; Reddi et al., "Adaptive Federated Optimization",
ICLR 2021 (algorithm 2); Arivazhagan et al., "Federated Learning with Personalization Layers", 2019.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial

import torch
from torch import Tensor

from shoal.compress import parse
from shoal.core.decisions import decide_at_leader
from shoal.core.privacy.noise import Budget, clipped, gaussian
from shoal.core.privacy.secagg import TooFewClients
from shoal.core.privacy.secure_sum import EXCHANGES, from_integers, secure_sum, to_integers
from shoal.core.state import Block, transfer
from shoal.core.world import Message, Payload, Peer, Work
from shoal.errors import Diverged
from shoal.mixing._base import BaseMixing, options_of
from shoal.mixing._encoding import BucketCodec
from shoal.mixing._federated_options import Options
from shoal.mixing._federated_round import SPENT, UPDATE, FederatedRound, RoundInvitation, RoundResult
from shoal.mixing._merge import weighted_mean
from shoal.mixing._protocol import Context, Traits
from shoal.mixing._shared import SharedParameters
from shoal.tensors.finite import finite
from shoal.utils.text import plural

GLOBAL = "federated.global"
FIRST_MOMENT = "federated.first-moment"
SECOND_MOMENT = "federated.second-moment"
CLOSED = "federated.closed"
TRAINED = "federated.trained"
"""The number of steps after which the last round ended, and its value when this member last took a local step."""
RESIDUAL = "federated.residual"
BROADCAST_RESIDUAL = "federated.broadcast-residual"
ROUND_VECTORS = 3
"""The global model, and at the end of a round an update and the mean."""
NOISE_DEVIATIONS = 10
"""A secure sum of noisy updates has room for this many standard deviations."""
MOST_DOUBLINGS = 128
"""Of the range of a secure sum; it then holds every float32."""
OVERWHELMING_NOISE = 100
"""The user is warned if the noise in a mean has this many times the norm of the largest update."""
Aggregate = tuple[Sequence[Peer], Tensor | None]
"""The members whose updates were combined, and their mean. There are none if the updates are too few, and at all
members but the aggregator."""


class Federated(BaseMixing):
    """Subclasses override `choose_clients`, `weight`, `make_update`, `encode`, `decode`, `aggregate` or `server_step`.

    All but the first two run inside a computation. Their vectors are flat, as `shared` describes. An interrupted round
    is repeated, so only `server_step` may change stored state directly; the others put it into `pending`.
    """

    traits = Traits(
        federated=True,
        rests=True,
        vectors=ROUND_VECTORS,
        reforms=True,
        common=(GLOBAL, FIRST_MOMENT, SECOND_MOMENT, CLOSED),
    )
    kind = Options
    uploads_early = False
    """Whether a member sends its update without waiting for the slowest member, if one update is enough for a round."""
    runs_networks = False
    """Whether `encode` or `aggregate` may take far longer than a pass over their vectors."""
    batch_limit: int | None = None
    """If set, this member computes only so many of its samples in a step."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.options = options = options_of(context, self.kind)
        self.shared = SharedParameters(self.blocks, options.personal)
        self.peers = self.blocks[0].owners.peers
        self.pending: dict[str, Tensor] = {}
        """Vectors that are stored, as by `SharedParameters.write`, when the round has succeeded."""
        self.budget = options.privacy and Budget(options.privacy.epsilon, options.privacy.delta, None)
        """This member's privacy budget. The worker replaces it with one that outlasts the epoch."""
        self.notices: list[str] = []
        self.warnings: list[str] = []
        """Messages for the user, about the run and about this member alone. The worker removes them."""
        self.exhausted = False
        """Whether too few members have any privacy budget left, so that the run must end. All members agree."""
        self.on_round: Callable[[Sequence[Peer]], None] = lambda contributors: None
        """Called, inside a computation, whenever a round has changed the global model."""
        self._up, self._down = (
            BucketCodec(self.world, parse(name)) for name in (options.codec, options.broadcast_codec)
        )
        self._closed: int | None = None
        self._trained = self._spent = False
        self._sampled: tuple[int, Sequence[Peer]] = (-1, ())

    # --------------------------------------------------------------------------------------------- overridable steps

    def choose_clients(self, number: int) -> Sequence[Peer]:
        """The members that train in round `number`, sorted. All members must choose alike."""
        idle = set(self.context.idle)
        eligible = [peer for peer in self.peers if peer not in idle] if idle else self.peers
        if self.options.clients is None:
            return eligible
        order = torch.randperm(len(eligible), generator=self.world.rng("clients", number))
        return sorted(eligible[k] for k in order[: self.options.clients].tolist())

    def weight(self) -> float:
        """The weight of this member's update. Differential privacy needs equal weights."""
        return 1.0 if self.options.privacy else float(self.context.samples)

    def make_update(self, t: int) -> Tensor:
        """This member's update in the round that ends with step `t`, before any clipping and noise."""
        return self.shared.gather(lambda block: block.x.to(block.g) - block.mixing_state[GLOBAL].to(block.x))

    def encode(self, update: Tensor, t: int) -> Payload:
        """The message for `update`; not used with secure aggregation."""
        return self._with_feedback(self._up, RESIDUAL, update, t, 0)

    def encoded_size(self) -> Payload:
        """Stands for the result of `encode` in a timing-only simulation."""
        return self._up.size(self.shared.numel, self.shared.dtype)

    def decode(self, message: Message) -> Tensor:
        """The inverse of `encode`, at the aggregator, also for its own update."""
        return self._up.unpack_from(message, self.shared.like)

    def aggregate(self, updates: Mapping[Peer, Tensor], weights: Mapping[Peer, float], t: int) -> Tensor:
        """The vector that the aggregator broadcasts; not used with secure aggregation."""
        return weighted_mean(list(updates.values()), [weights[peer] for peer in updates])

    def server_step(self, model: Tensor, mean: Tensor) -> Tensor:
        """The next global model. Every member computes it from the broadcast `mean`; `model` may be overwritten."""
        options = self.options
        shared = self.shared
        if options.server == "sgd":
            return model.add_(mean, alpha=options.lr)
        first = shared.read(FIRST_MOMENT).lerp_(mean, 1 - options.server_beta1)
        second = shared.read(SECOND_MOMENT, options.server_tau**2).lerp_(mean.square(), 1 - options.server_beta2)
        shared.write(FIRST_MOMENT, first)
        shared.write(SECOND_MOMENT, second)
        return model.addcdiv_(first, second.sqrt_().add_(options.server_tau), value=options.lr)

    async def after_round(self, round_: FederatedRound, *, skipped: bool) -> None:
        """All members call this when a round has ended. It may communicate, and a failure does not repeat it."""

    # ---------------------------------------------------------------------------------------------------- local steps

    async def open(self, done: int) -> int:
        """Make this member's model the global one, unless there is one. Returns the step at which that was made."""
        work = Work("round", touched_bytes=2.0 * self.shared.nbytes, lane="update")
        self._closed, self._trained = await self.world.run(partial(self._open, done), work, timing=(done, False))
        return self._closed

    async def enter(self, done: int) -> None:
        """Begin an epoch after `done` steps, and complete a round that a failure has interrupted."""
        closed = await self.open(done)
        await self._check_budget()
        self._warn_of_small_group()
        if closed < self._last_end(done):
            await self._close_round(done - 1)

    def round_interrupted(self, done: int) -> bool:
        """Whether a round that ends within `done` steps has yet to be completed."""
        closed = self.shared.number(CLOSED)
        return closed is not None and closed < self._last_end(done)

    def _last_end(self, done: int) -> int:
        return done if done == self.context.steps else done - done % self.options.period

    def _open(self, done: int) -> tuple[int, bool]:
        closed = self.shared.number(CLOSED)
        if closed is None:
            self.shared.write(GLOBAL, self.shared.gather(lambda block: block.x))
            self.shared.set_number(CLOSED, closed := done)
        return closed, self.shared.number(TRAINED) == closed

    def clients(self, t: int) -> Sequence[Peer]:
        """The members that are sampled for step `t`."""
        if self._sampled[0] != (number := t // self.options.period):
            self._sampled = number, self.choose_clients(number)
        return self._sampled[1]

    async def begin(self, t: int) -> int | None:
        if self._closed is None:
            await self.enter(t)
        if self._spent or self.world.me not in self.clients(t):
            return None
        if not self._trained:
            self._trained = True
            await self.compute("round", partial(self.shared.set_number, TRAINED, self._closed or 0), 0.0)
        return t

    async def update(self, block: Block, t: int) -> None:
        if self.options.proximal:
            await self.compute("proximal", partial(self._add_proximal_gradient, block), 4.0 * block.nbytes)
        await self.clip_and_step(block, t)

    def _add_proximal_gradient(self, block: Block) -> None:
        factor = self.options.proximal * block.weight()  # the gradient is yet to be divided by the weight
        for cut in self.shared.cuts[block]:
            block.g[cut].add_(block.x[cut] - block.mixing_state[GLOBAL][cut], alpha=factor)

    async def end(self, t: int) -> None:
        if t == self.awaited(t):
            await self._close_round(t)

    def merged(self, done: int, peer: Peer) -> int:
        return done // self.options.period * self.options.period

    def awaited(self, t: int) -> int:
        last = t + (-t - 1) % self.options.period
        steps = self.context.steps
        return last if steps is None else max(t, min(last, steps - 1))

    def global_model(self, block: Block) -> Tensor:
        """A copy of `block.x` with the global model's values and this member's personal ones."""
        return self.shared.with_personal(block, GLOBAL)

    def public_state(self, block: Block) -> transfer.State:
        """What another member may receive of `block`: the global model and the server optimizer's state."""
        state = transfer.export_state(block, self.traits.common, equal=False, whole=False)
        shared = set(self.shared.names)
        trained = GLOBAL in block.mixing_state
        return {
            key: value
            for key, value in state.items()
            if key.partition("/")[2] in shared and (key.startswith("mixing") or not trained)
        }

    # ------------------------------------------------------------------------------------------------ end of a round

    async def _close_round(self, t: int) -> None:
        options = self.options
        round_ = FederatedRound(self.world, self.peers, t, max(self.shared.nbytes, 4 * self.shared.numel))
        self.pending = {}
        weight = SPENT if self._spent else self.weight() if self._trained else 0.0
        early = self.uploads_early and options.fewest == 1
        secure = options.secure and self.world.numeric
        combine = partial(self._secure_mean, await self._bound(round_)) if secure else self._plain_mean
        invitation = await round_.offer(weight, fewest=options.fewest, sampled=self.clients(t), early=early)
        # All invited members are now here, so none can be interrupted in its local steps while the others wait for it.
        with self.world.undisturbed() if secure and (invitation.share or invitation.weights) else nullcontext():
            update = await self._release(t) if invitation.share else None
            contributors, mean = await combine(round_, invitation, update)
            if round_.aggregates:
                body = None if mean is None else await self._encode_broadcast(mean, t)
                count = len(contributors) if invitation.weights else invitation.offers
                result = await round_.announce(count, invitation.spent, body, contributors)
            else:
                extra_s = len(EXCHANGES) * options.secure_timeout if secure else 0.0
                result = await round_.result(fewest=options.fewest, sampled=self.clients(t), extra_s=extra_s)
            await self.compute("round", partial(self._apply, result, t), 8.0 * self.shared.nbytes)
        self._closed = t + 1
        self._trained = False
        self._report(result, t)
        if update is not None:
            await self._check_budget()
        await self.after_round(round_, skipped=result.mean is None)

    async def _release(self, t: int) -> Tensor:
        """The update that may leave this member."""
        work = Work("round", touched_bytes=3.0 * self.shared.nbytes, lane="update", slow=self.budget is not None)
        return await self.world.run(partial(self._private_update, t), work, timing=self.shared.like)

    def _private_update(self, t: int) -> Tensor:
        update = self.make_update(t)
        privacy = self.options.privacy
        if not finite(update):
            raise Diverged(f"peer {self.world.me!r} at step {t}: its update is not finite; lower optimizer.lr")
        if privacy is None or self.budget is None:
            return update
        if not self.budget.spend(privacy.noise):
            raise RuntimeError("an update was offered without any privacy budget")
        return (clipped(update.cpu(), privacy.clip) + gaussian(update.numel(), self._noise_deviation)).to(update)

    @property
    def _noise_deviation(self) -> float:
        """The standard deviation of this member's noise. In a secure sum, the fewest permitted members together add the
        full variance."""
        options = self.options
        privacy = self.options.privacy
        return privacy.noise * privacy.clip / math.sqrt(options.fewest if options.secure else 1) if privacy else 0.0

    def _warn_of_small_group(self) -> None:
        privacy = self.options.privacy
        members = min(self.options.clients or len(self.peers), len(self.peers))
        if self.options.secure and members == self.options.fewest == 2:
            self.warnings.append("a round has only two members, so each can infer the other's update from their mean")
        if privacy is None or members < self.options.fewest:
            return
        ratio = self._noise_deviation / privacy.clip * math.sqrt(self.shared.numel / members)
        if ratio > OVERWHELMING_NOISE:
            self.warnings.append(
                f"with {plural(members, 'member')}, a round's noise is {ratio:,.0f} times as large as its update, so"
                " the model will hardly learn; mixing.privacy needs far more members or fewer trained parameters"
            )

    async def _plain_mean(
        self, round_: FederatedRound, invitation: RoundInvitation, update: Tensor | None
    ) -> Aggregate:
        """Send `update`, if there is one, and as the aggregator receive and combine all."""
        world = self.world
        shared = self.shared
        tag = round_.tag(UPDATE)
        messages: dict[Peer, Message] = {}
        if update is not None:
            work = Work("round", touched_bytes=3.0 * shared.nbytes, lane="update", slow=self.runs_networks)
            body = await world.run(partial(self.encode, update, tag.step), work, timing=self.encoded_size())
            messages[world.me] = Message(world.me, tag, body)
            if not round_.aggregates:
                await world.send(round_.aggregator, tag, body)
        if not invitation.weights:
            return (), None
        messages = {peer: messages.get(peer) or await round_.receive(UPDATE, peer) for peer in invitation.weights}

        def mean() -> Tensor:
            return self.aggregate(
                {peer: self.decode(one) for peer, one in messages.items()}, invitation.weights, tag.step
            )

        touched = (len(messages) + 1.0) * shared.nbytes
        work = Work("round", touched_bytes=touched, lane="update", slow=self.runs_networks)
        return [*messages], await world.run(mean, work, timing=shared.like)

    async def _bound(self, round_: FederatedRound) -> float:
        """The range of a secure sum, which no value of any update exceeds.

        Members reveal only how often ``secure_bound`` must be doubled for their update, which is rarely needed.
        """
        options = self.options
        if options.privacy:
            return options.privacy.clip + NOISE_DEVIATIONS * self._noise_deviation

        def doublings() -> int:
            largest = float(self.make_update(round_.t).abs().max()) if self._trained else 0.0
            return max(0, math.frexp(largest / options.secure_bound)[1])  # 0 unless it is finite

        own = torch.tensor([await self.compute("round", doublings, 3.0 * self.shared.nbytes)])
        most = await decide_at_leader(self.world, self.peers, round_.tag("bound"), own, lambda each: max(each, key=int))
        return math.ldexp(options.secure_bound, int(most.clamp(0, MOST_DOUBLINGS)))

    async def _secure_mean(
        self, bound: float, round_: FederatedRound, invitation: RoundInvitation, update: Tensor | None
    ) -> Aggregate:
        """As `_plain_mean`, but no update is ever unmasked."""
        options = self.options
        shared = self.shared
        weights = invitation.weights
        if update is None and not weights:
            return (), None
        vector = None
        if update is not None:
            quantise = partial(to_integers, update, bound, invitation.share)
            vector = await self.compute("round", quantise, 4.0 * shared.nbytes)
        try:
            found = await secure_sum(
                self.world,
                round_.tag(UPDATE),
                vector,
                numel=shared.numel,
                server=round_.aggregator,
                clients=list(weights),
                within=options.secure_timeout,
                upload_s=round_.transfer_s,
                fewest=options.fewest,
            )
        except TooFewClients:
            return (), None
        if found is None:
            return (), None
        total, contributors = found
        scale = sum(weights.values()) / sum(weights[peer] for peer in contributors)
        mean = await self.compute(
            "round", lambda: from_integers(total, bound * scale, shared.dtype).to(shared.like), 3.0 * shared.nbytes
        )
        return [*contributors], mean

    async def _encode_broadcast(self, mean: Tensor, t: int) -> Payload:
        encode = partial(self._with_feedback, self._down, BROADCAST_RESIDUAL, mean, t, 1)
        size = self._down.size(self.shared.numel, self.shared.dtype)
        return await self.compute("round", encode, 3.0 * self.shared.nbytes, timing=size)

    def _with_feedback(self, coded: BucketCodec, key: str, vector: Tensor, t: int, direction: int) -> Payload:
        block = self.shared.blocks[0]
        if coded.codec.lossless:
            return coded.pack_any(block, vector, t, direction)
        self.pending[key] = torch.empty_like(vector)
        return coded.pack_with_error(block, vector, self.shared.read(key), self.pending[key], t, direction)

    def _apply(self, result: RoundResult, t: int) -> None:
        """End the round for all buckets in one computation, which a failure cannot interrupt."""
        shared = self.shared
        if result.mean is not None:
            mean = self._down.unpack_from(result.mean, shared.like)
            shared.write(GLOBAL, self.server_step(shared.read(GLOBAL), mean))
            for key, vector in self.pending.items():
                shared.write(key, vector)
            self.on_round(result.contributors)
        self.pending = {}
        shared.set_number(CLOSED, t + 1)
        for block in self.blocks:
            block.step(self.global_model(block), 0.0)
            block.shared_version += 1
            if self.options.state == "reset":
                block.reset_optimizer()

    def _report(self, result: RoundResult, t: int) -> None:
        fewest = self.options.fewest
        members = len(self.peers)
        self.world.event("round", step=t, updates=result.updates, skipped=result.mean is None)
        self.exhausted = result.spent > 0 and members - len(self.context.idle) - result.spent < fewest
        if self.exhausted:
            self.notices.append(f"the run ends: {result.spent} of {members} members have spent their privacy budget")
        elif result.mean is None:
            number = t // self.options.period + 1
            self.notices.append(f"round {number} is skipped: it needs the updates of at least {fewest} members")

    async def _check_budget(self) -> None:
        if self.budget is not None and self.options.privacy is not None:
            allows = partial(self.budget.allows, self.options.privacy.noise)
            self._spent = not await self.world.run(allows, Work("budget", lane="update", slow=True), timing=True)


def traits(options: Options | None) -> Traits:
    chosen = options or Options()
    residuals = sum(not parse(name).lossless for name in (chosen.codec, chosen.broadcast_codec))
    return replace(Federated.traits, vectors=ROUND_VECTORS + residuals + 2 * (chosen.server == "adam"))


def rhythm(options: Options) -> tuple[int, int]:
    return 0, options.period


strategy = Federated
