"""Mocks of broken machines, for simulated elastic runs."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

import torch

from shoal.core.world import World
from shoal.mixing.deltas.exchange import OneHop, TwoHops
from shoal.mixing.deltas.messages import SIGN_BYTES
from shoal.mixing.deltas.streaming import StreamedDeltas
from shoal.runtime.step.trainer import Trainer


@dataclass
class Fault:
    """Makes the `part` of `peer` so many `times` as large, while `is_on` and from the time `at`. As `noise`, its signs
    are random.

    Args:
        part: "deltas" or "updates" as they are sent, or its learning "rate". For "embeddings" its passes get noise of
            that size instead, in training and in evaluations.
    """

    peer: str
    part: str
    times: float
    noise: bool = False
    is_on: bool = True
    at: float = 0.0

    def inject(self, patch):
        self._generator = torch.Generator().manual_seed(0)
        getattr(self, f"_break_{self.part}")(patch)

    def _affects(self, world: World) -> bool:
        return self.is_on and world.me == self.peer and world.now() >= self.at

    def _broken(self, rows):
        rows = rows.clone()
        magnitudes = rows[:, SIGN_BYTES:].flatten().clone().view(torch.float32)
        rows[:, SIGN_BYTES:] = (self.times * magnitudes).view(torch.uint8).view(len(rows), -1)
        if self.noise:
            rows[:, :SIGN_BYTES].random_(256, generator=self._generator)
        return rows

    def _break_deltas(self, patch):
        def broken(start):
            def starting(exchange, t, piece, own):
                is_broken = self._affects(exchange._world) and own.samples and piece.numel
                return start(exchange, t, piece, replace(own, rows=self._broken(own.rows)) if is_broken else own)

            return starting

        for exchange in (OneHop, TwoHops):
            patch.setattr(exchange, "start", broken(exchange.start))

    def _break_updates(self, patch):
        def break_outer_step(mixing):
            def taking(*arguments):
                rows = take(*arguments)
                return self._broken(rows) if self._affects(mixing.world) else rows

            take = mixing._outer_step.take
            mixing._outer_step.take = taking

        _after(patch, StreamedDeltas, "__init__", break_outer_step)

    def _break_rate(self, patch):
        def multiply(trainer):
            for block in trainer.blocks if self._affects(trainer.world) else ():
                block.lr *= self.times

        _after(patch, Trainer, "_prepare_step", multiply)

    def _break_embeddings(self, patch):
        def break_passes(trainer):
            def garble(module, inputs, output):
                if not self._affects(trainer.world):
                    return output
                return 0 * output + self.times * torch.randn(output.shape, generator=self._generator)

            loaded = trainer.pipeline.loaded
            if trainer.world.me == self.peer and loaded is not None and not hasattr(loaded.model, "is_broken"):
                loaded.model.is_broken = True
                embedding = next(module for module in loaded.model.modules() if isinstance(module, torch.nn.Embedding))
                embedding.register_forward_hook(garble)  # the copy that is evaluated gets it too

        _after(patch, Trainer, "__init__", break_passes)


def _after(patch, owner: type, name: str, action: Callable) -> None:
    """Call `action` with the object after each call of this method."""
    method = getattr(owner, name)

    def followed(instance, *arguments, **options):
        method(instance, *arguments, **options)
        action(instance)

    patch.setattr(owner, name, followed)
