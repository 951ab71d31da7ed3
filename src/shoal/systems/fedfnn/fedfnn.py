"""FedFNN: a small network at the aggregator predicts the updates of the members that were not sampled.

With `users`, it follows the paper, which trains recommenders. The named parameter has one row for each user:

    present user    its row takes the update of the member that has its data, undiluted by the others
    absent user     its row takes net(the row), where the network is trained on the round's present users

The other parameters are averaged. A row counts as present if it has changed, so use no weight decay or momentum.
Predictions decay with each use. They are used only while their error in the next round is below `max_error` times that
of predicting no change.

Without `users`, it predicts whole updates of any model instead:

    absent member i    u_i = net(i's last update, the global model's change since then, the present members' mean)
                       delta = the weighted mean of the received and the predicted updates

That network is applied to each coordinate, and is trained in every round on the members that have returned. Before that
it is tested on them. Predictions are used only while their error is below `max_error` times that of the best multiple
of the other members' mean, which is what FedAvg assumes of an absent member. Otherwise the round is one of FedAvg.

The aggregator keeps two vectors for each member, in memory only. After a change of members or a resume it starts
again without predictions, so a resumed run differs from an uninterrupted one.

Source: Fabbri et al., "FedFNN: Faster Training Convergence Through Update Predictions in Federated Recommender
Systems", 2023.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import NamedTuple, Self

import torch
from pydantic import Field, model_validator
from torch import Generator, Tensor

from shoal.core.world import Peer
from shoal.errors import UserError
from shoal.mixing import federated
from shoal.mixing._base import options_of
from shoal.mixing._federated_options import PLAIN_UPDATES
from shoal.mixing._federated_round import FederatedRound
from shoal.mixing._merge import weighted_mean
from shoal.mixing._protocol import Context
from shoal.mixing._shared import SharedParameters
from shoal.systems.fedfnn.user_embeddings import EmbeddingPredictor
from shoal.systems.shared.perceptron import Perceptron, fit
from shoal.utils import schema
from shoal.utils.units import WrongValueError

HIDDEN = 16
FIT_STEPS = 20
FIT_LR = 3e-3
FIT_BATCH = 512
COORDINATES = 2048
"""The most coordinates that are drawn from one update, for testing and training."""
REPLAYED = 16
"""The number of latest updates on which the network is trained."""
CHUNK = 1 << 18


class Options(federated.Options):
    max_error: float = Field(
        default=0.9,
        gt=0,
        le=1,
        description="Predictions are used while their squared error is below this share of the error without them.",
    )
    users: str | None = Field(
        default=None,
        min_length=1,
        examples=["users.weight"],
        description="The parameter whose rows are the embeddings of users (default: predict whole updates).",
    )

    @model_validator(mode="after")
    def _sees_updates(self) -> Self:
        if self.secure:
            why = "the predictor learns from single members' updates, which secure aggregation hides"
            raise WrongValueError(why, PLAIN_UPDATES, key="secure")
        return self


class Visit(NamedTuple):
    """A member's last update, the global model that it started from, and its weight."""

    update: Tensor
    model: Tensor
    weight: float


class Predictor:
    """Learns from the updates of each round, and predicts those of absent members."""

    def __init__(self, max_error: float, generator: Generator) -> None:
        self._max_error = max_error
        self._generator = generator
        self._network: Perceptron | None = None
        self._examples: list[tuple[Tensor, Tensor]] = []
        self.visits: dict[Peer, Visit] = {}
        self.error = math.inf
        """The squared error in the last test, relative to the error without the network."""

    @property
    def trusted(self) -> bool:
        return self.error < self._max_error

    def observe(self, updates: Mapping[Peer, Tensor], weights: Mapping[Peer, float], model: Tensor) -> None:
        """Test the network on the members that have returned, train it on them, and remember all `updates`."""
        drawn = torch.randint(len(model), (COORDINATES,), generator=self._generator).to(model.device)
        total = sum(weights[peer] * update[drawn] for peer, update in updates.items())
        weight = sum(weights.values())
        examples = list[tuple[Tensor, Tensor]]()
        for peer in sorted(updates.keys() & self.visits.keys()):
            visit = self.visits[peer]
            update = updates[peer][drawn]
            others = (total - weights[peer] * update) / ((weight - weights[peer]) or math.inf)
            if scale := _scale(visit):
                features = _features(visit.update[drawn], model[drawn] - visit.model[drawn], others, scale)
                examples.append((features, (update / scale).float().cpu()[:, None]))
        examples = [pair for pair in examples if all(part.isfinite().all() for part in pair)]
        if examples:
            self._test(*map(torch.cat, zip(*examples, strict=True)))
            self._examples = [*self._examples, *examples][-REPLAYED:]
            self._train(*map(torch.cat, zip(*self._examples, strict=True)))
        self.visits |= {peer: Visit(update.clone(), model, weights[peer]) for peer, update in updates.items()}

    def predict(self, peer: Peer, model: Tensor, mean: Tensor) -> Tensor:
        """The update of `peer`, no longer than its last one or `mean`: an extrapolation must not amplify itself."""
        assert self._network is not None
        visit = self.visits[peer]
        if not (scale := _scale(visit)):
            return mean
        parts = zip(visit.update.split(CHUNK), (model - visit.model).split(CHUNK), mean.split(CHUNK), strict=True)
        found = torch.cat([self._network(_features(*part, scale))[:, 0] for part in parts]).to(mean) * scale
        length = float(found.norm())
        longest = float(max(visit.update.norm(), mean.norm()))
        if not math.isfinite(length):
            return mean
        return found * (longest / length) if length > longest else found

    def _test(self, features: Tensor, targets: Tensor) -> None:
        if self._network is not None:
            others = features[:, -1:]
            baseline = float((others @ _least_squares(others, targets) - targets).square().sum())
            error = float((self._network(features) - targets).square().sum())
            self.error = error / baseline if baseline else math.inf

    def _train(self, features: Tensor, targets: Tensor) -> None:
        self._network = network = Perceptron(_least_squares(features, targets), HIDDEN, self._generator)
        fit([network], features, targets, steps=FIT_STEPS, lr=FIT_LR, batch=FIT_BATCH, generator=self._generator)


def _scale(visit: Visit) -> float:
    return float(visit.update.norm()) / math.sqrt(len(visit.update))


def _features(last: Tensor, moved: Tensor, others: Tensor, scale: float) -> Tensor:
    return (torch.stack([last, moved, others], 1) / scale).float().cpu()


def _least_squares(features: Tensor, targets: Tensor) -> Tensor:
    return torch.linalg.lstsq(features.double(), targets.double(), driver="gelsd").solution.float()


def _table(shared: SharedParameters, name: str) -> tuple[slice, int]:
    """The elements of the matrix `name` in the shared vector, and the length of its rows.

    Raises:
        UserError: there is no such matrix.
    """
    matrices = [each for each, shape in zip(shared.names, shared.shapes, strict=True) if len(shape) == 2]
    if name not in matrices:
        hint = schema.nearest(name, matrices)
        raise UserError("it is no trained matrix that members share", key="mixing.users", value=name, hint=hint)
    k = shared.names.index(name)
    return slice(sum(shared.sizes[:k]), sum(shared.sizes[: k + 1])), shared.shapes[k][1]


class FedFNN(federated.Federated):
    kind = Options
    runs_networks = True

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        options = options_of(context, Options)
        kind = Predictor if options.users is None else EmbeddingPredictor
        self.predictor = kind(options.max_error, self.world.rng("fedfnn"))
        self._users, self._width = (slice(0), 1) if options.users is None else _table(self.shared, options.users)
        self._announced: set[bool] = set()

    def aggregate(self, updates: Mapping[Peer, Tensor], weights: Mapping[Peer, float], t: int) -> Tensor:
        mean = super().aggregate(updates, weights, t)
        predictor = self.predictor
        if isinstance(predictor, EmbeddingPredictor):
            embeddings = self.shared.read(federated.GLOBAL)[self._users].view(-1, self._width)
            tables = [update[self._users].view(-1, self._width) for update in updates.values()]
            mean[self._users] = predictor.update(embeddings, tables).flatten()
            return mean
        if len(updates) == len(self.peers):
            return mean
        model = self.shared.read(federated.GLOBAL)
        predictor.observe(updates, weights, model)
        present = mean
        total = sum(weights.values())
        for peer in sorted(predictor.visits.keys() - updates.keys()) if predictor.trusted else ():
            weight = predictor.visits[peer].weight
            mean = weighted_mean([mean, predictor.predict(peer, model, present)], [total, weight])
            total += weight
        return mean

    async def after_round(self, round_: FederatedRound, *, skipped: bool) -> None:
        """Log the guard's verdict, and tell the user the first time of each kind."""
        error = self.predictor.error
        trusted = self.predictor.trusted
        if math.isfinite(error):
            self.world.event("prediction", step=round_.t, error=error, used=trusted)
            if trusted not in self._announced:
                self._announced.add(trusted)
                verdict = "used" if trusted else "not used"
                self.notices.append(f"predicted updates are {verdict} while their relative error is about {error:.2f}")


traits = federated.traits
rhythm = federated.rhythm
kind = "mixing"
strategy = FedFNN
