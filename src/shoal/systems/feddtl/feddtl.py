"""FedDTL: members train CLIP's image tower, and the aggregator trains its text tower on their image embeddings.

    member       H steps on the image tower's adapter, against the round's fixed class embeddings: by cross entropy in
                 the first `supervised_rounds` rounds, then by reinforcement (see `shoal.models.clip`)
                 sends the adapter's update, and up to `embeddings` normalised image embeddings with their labels
    aggregator   averages the updates, and takes `text_steps` steps on the text tower's adapter, by cross entropy

Both adapters are part of the global model, so any member can take over. Each member computes the class embeddings from
its copy of the text tower, once per round. The model must be that of `shoal.models.clip`.

No image is sent, but the embeddings are NOT private. The aggregator learns each embedded image's label, can search the
embeddings by image or text, and can reconstruct a recognisable likeness. `secure` and `privacy` are therefore refused.

Source: Ma, Cheng and Xu, "Decoupled Training with Local Reinforcement Fine-Tuning in Federated Learning", ICML 2026.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Self

import torch
import torch.nn.functional as F
from pydantic import Field, model_validator
from torch import Tensor

from shoal.core.world import Message, Payload, Peer, Work, dense
from shoal.data import samples_at
from shoal.errors import BadMessage
from shoal.mixing import federated
from shoal.mixing._base import options_of
from shoal.mixing._encoding import tensors_of
from shoal.mixing._protocol import Context
from shoal.models.clip import Reinforcement, TwoTowers, is_text
from shoal.systems.shared.perceptron import descend
from shoal.utils.units import WrongValueError

SUPERVISED = "feddtl.supervised"
"""The global model after the last supervised round."""


class Options(federated.Options):
    supervised_rounds: int = Field(default=10, ge=0, description="Rounds before reinforcement begins.")
    embeddings: int = Field(default=256, ge=1, description="The most image embeddings that a member sends in a round.")
    text_steps: int = Field(default=20, ge=0, description="The aggregator's steps of Adam on the text tower per round.")
    text_lr: float = Field(default=1e-3, gt=0, allow_inf_nan=False, description="Their learning rate.")
    actions: int = Field(default=3, ge=2, description="Predictions that are sampled for each image in reinforcement.")
    exploration: float = Field(
        default=0.1, ge=0, allow_inf_nan=False, description="The deviation of the noise on an embedding that they use."
    )
    ratio_clip: float = Field(default=0.2, gt=0, lt=1, description="Probability ratios are clipped to 1 ± this.")
    kl_weight: float = Field(
        default=0.5, ge=0, allow_inf_nan=False, description="The weight of the divergence from the reference policy."
    )

    @model_validator(mode="after")
    def _sends_embeddings(self) -> Self:
        for key, remedy in (("secure", "write mixing.secure=false"), ("privacy", "leave it out")):
            if getattr(self, key):
                why = "members send the embeddings and labels of single images, which this would not protect"
                raise WrongValueError(why, f'{remedy}, or mixing.name = "federated"', key=key)
        if self.codec != "none":
            why = "members send their adapters and embeddings uncompressed"
            raise WrongValueError(why, "leave it out; mixing.broadcast_codec still works", key="codec")
        if self.personal:
            why = "the text tower is trained for one image tower that all members share"
            raise WrongValueError(why, "leave it out", key="personal")
        return self


class FedDTL(federated.Federated):
    traits = replace(federated.Federated.traits, vectors=3, common=(*federated.Federated.traits.common, SUPERVISED))
    kind = Options
    runs_networks = True

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._options = options_of(context, Options)
        self._prepared = -1
        self._embedded: list[tuple[Tensor, Tensor]] = []
        text = torch.tensor([is_text(name) for name in self.shared.names])
        self._is_image = ~text.repeat_interleave(torch.tensor(self.shared.sizes))

    @property
    def _model(self) -> TwoTowers:
        assert self.context.loaded is not None and isinstance(self.context.loaded.model, TwoTowers)
        return self.context.loaded.model

    def _stored(self, key: str, *, text: bool) -> dict[str, Tensor]:
        """A copy of one tower's adapter in the model that is stored under `key`."""
        pieces = (piece for block in self.blocks for piece in block.pieces(block.mixing_state[key]))
        return {name: value.clone() for name, value in pieces if is_text(name) == text}

    async def begin(self, t: int) -> int | None:
        todo = await super().begin(t)
        if self._prepared != (number := t // self.options.period):
            self._prepared = number
            work = Work("text tower", lane="update", slow=True)
            await self.world.run(partial(self._prepare, number, trains=todo is not None), work)
        return todo

    @torch.no_grad()
    def _prepare(self, number: int, *, trains: bool) -> None:
        """Fix the class embeddings and the objective of a round."""
        own = self._options
        model = self._model
        reinforced = number >= own.supervised_rounds
        if reinforced and SUPERVISED not in self.blocks[0].mixing_state:
            self.shared.write(SUPERVISED, self.shared.read(federated.GLOBAL))
        if not trains:
            return
        model.anchors = model.embed_classes()
        model.reinforcement = None
        if reinforced:
            model.reinforcement = Reinforcement(
                latest=self._stored(federated.GLOBAL, text=False),
                supervised=self._stored(SUPERVISED, text=False),
                **own.model_dump(include={"actions", "exploration", "ratio_clip", "kl_weight"}),
            )

    @torch.no_grad()
    def encode(self, update: Tensor, t: int) -> Payload:
        assert self.context.loaded is not None
        train = self.context.loaded.corpus.train
        like = self.shared.like
        count = min(self._options.embeddings, len(train))
        batch = max(1, min(self.context.batch, 32))
        start = t // self.options.period * count
        samples = samples_at(train, self.world.rng("embeddings").initial_seed(), [(start, start + count)])
        embeddings = list[Tensor]()
        labels = list[Tensor]()
        for first in range(0, count, batch):
            pixels, classes = train.batch(samples[first : first + batch])
            embeddings.append(self._model.embed_images(pixels.to(like)).float().cpu())
            labels.append(classes)
        return dense(update[self._is_image], torch.cat(embeddings), torch.cat(labels))

    def decode(self, message: Message) -> Tensor:
        body = message.body
        model = self._model
        count = min(body.tensors[-1].numel(), self._options.embeddings) if body.tensors else 0
        update = self.shared.like.clone()
        rows = torch.empty(count, model.embedding_size, dtype=torch.float32), torch.empty(count, dtype=torch.int64)
        adapter, embeddings, labels = tensors_of(message, (update[self._is_image], *rows))
        if not count or labels.min() < 0 or labels.max() >= len(model.prompts):
            raise BadMessage(message.source, message.tag.step, "round: no labels, or those of unknown classes")
        self._embedded.append((F.normalize(embeddings, dim=1), labels))
        update[self._is_image] = adapter.to(update)
        return update

    def aggregate(self, updates: Mapping[Peer, Tensor], weights: Mapping[Peer, float], t: int) -> Tensor:
        mean = super().aggregate(updates, weights, t)
        model = self._model
        embeddings, labels = (torch.cat(parts).to(mean.device) for parts in zip(*self._embedded, strict=True))
        self._embedded = []
        adapter = self._stored(federated.GLOBAL, text=True)
        optimizer = torch.optim.Adam([value.requires_grad_() for value in adapter.values()], lr=self._options.text_lr)

        def loss() -> Tensor:
            return F.cross_entropy(model.logits(embeddings.to(mean), model.embed_classes(adapter)), labels)

        for _ in range(self._options.text_steps):
            descend(optimizer, loss)
        changes = {block: torch.zeros_like(block.g) for block in self.blocks}
        before = self._stored(federated.GLOBAL, text=True)
        for block, change in changes.items():
            for name, piece in block.pieces(change):
                if name in adapter:
                    piece.copy_(adapter[name].detach() - before[name])
        return mean + self.shared.gather(changes.__getitem__)


rhythm = federated.rhythm
kind = "mixing"
strategy = FedDTL
