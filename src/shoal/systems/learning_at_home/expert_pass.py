"""The forward and backward pass of one micro-batch through a model with distributed experts.

The pass alternates between short local computations and requests to the peers that hold the experts
(`shoal.systems.learning_at_home.expert_trainer`). Other micro-batches are computed while it waits.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from functools import partial

import torch
from torch import Tensor, nn

from shoal.core.plan import Plan
from shoal.core.priority_scheduler import SlotPool
from shoal.core.world import Payload, Peer, Work, dense, only_bytes
from shoal.runtime.step.pipeline import Pipeline
from shoal.systems.learning_at_home.client import Asking
from shoal.systems.learning_at_home.host import BACKWARD_FLOPS, FORWARD_FLOPS, Ask
from shoal.systems.learning_at_home.passage import Passage, Question


class ExpertPass:
    """Runs one micro-batch and exchanges its tokens with the peers that host the experts.

    Args:
        m: number of the micro-batch.
        model: provides the router and the dense layers; None in timing mode.
        room: limits the micro-batches in flight. None: an evaluation, which waits for all live peers.
    """

    def __init__(
        self,
        pipeline: Pipeline,
        plan: Plan,
        asking: Asking,
        t: int,
        m: int,
        samples: Sequence[int],
        *,
        model: nn.Module | None,
        room: SlotPool | None = None,
    ) -> None:
        assert plan.experts is not None
        self._pipeline = pipeline
        self._plan = plan
        self._asking = asking
        self._room = room
        self._experts = plan.experts
        self._train = room is not None
        self._t = t
        self._m = m
        self._count = len(samples)
        self._sections = 0
        self._passage: Passage | None = None
        if model is not None:
            (stage,) = pipeline.stages.values()
            loaded = pipeline.loaded
            assert loaded is not None
            self._passage = Passage(
                model,
                loaded.loss,
                lambda: pipeline.inputs(stage, samples, t, m, train=self._train).batch,
                homes=[layer.homes for layer in plan.experts.layers],
            )

    async def forward(self) -> tuple[float, float]:
        """Returns the summed loss and the number of targets; zeros in timing mode."""
        question = await self._compute(Passage.begin, then=0)
        while question is not None:
            go_on = partial(Passage.go_on, answers=await self._ask(question, None))
            question = await self._compute(go_on, then=question.layer + 1)
        return (0.0, 0.0) if self._passage is None else (self._passage.loss, self._passage.weight)

    async def backward(self, norm: float, weight: float) -> None:
        """Backpropagate the loss divided by `norm`.

        Args:
            weight: of these samples, as a share of an equal part of the step; experts step with their mean gradient.
        """
        last = len(self._experts.layers) - 1
        question = await self._compute(partial(Passage.back, norm=norm), then=last, back=True)
        while question is not None:
            go_back = partial(Passage.go_back, answers=await self._ask(question, weight))
            question = await self._compute(go_back, then=question.layer - 1, back=True)
        if self._room is not None:
            self._asking.turns.leave(self._room)

    async def _ask(self, question: Question, weight: float | None) -> Mapping[Peer, Tensor]:
        """Query the experts and return the answers that arrive in time."""
        layer = self._experts.layers[question.layer]

        def body(peer: Peer) -> Payload:
            if question.of is not None:
                return dense(*question.bodies[peer])
            tokens = sum(count for _, count in question.asked[peer])
            return only_bytes(tokens * layer.token_bytes * (1 + (weight is not None)))

        asks = {
            peer: Ask(t=self._t, layer=question.layer, asked=counts, body=body(peer), weight=weight)
            for peer, counts in question.asked.items()
        }
        enough = partial(question.enough, least=self._experts.least)
        answers = await self._asking.ask(self._m, asks, enough, patient=not self._train)
        if missing := sorted(asks.keys() - answers.keys()):
            self._pipeline.world.event("experts late", step=self._t, peers=missing)
        return {peer: answer.tensors[0] for peer, answer in answers.items() if answer.tensors}

    async def _compute(self, go: Callable[..., Question | None], *, then: int, back: bool = False) -> Question | None:
        """Run the local computation between two expert layers.

        Args:
            go: in the forward pass it also receives the `alive` peers.
            then: the layer whose experts are needed next.
        """
        samples = self._count
        costs = self._plan.costs
        local_flops = (costs.backward_flops if back else costs.forward_flops) - self._expert_flops(back)
        self._sections += 1
        forward_label = "forward" if self._train else "evaluate"
        work = Work(
            "backward" if back else forward_label,
            flops=samples * max(0.0, local_flops) / (len(self._experts.layers) + 1),
            seed=("compute", self._pipeline.route.name, self._t, self._m, self._sections),
        )
        async with self._asking.turns.turn(self._m, self._room if self._sections == 1 else None):
            go = go if back else partial(go, alive=self._asking.alive(self._m))
            return await self._pipeline.world.run(partial(self._go, go), work, timing=self._expected(then))

    def _go(self, go: Callable[..., Question | None]) -> Question | None:
        assert self._passage is not None
        with (
            self._pipeline.precision(),
            nullcontext() if self._train else torch.no_grad(),
        ):
            return go(self._passage)

    def _expert_flops(self, back: bool) -> float:
        """FLOPs per sample in the experts, without their recomputation, which a plan's costs exclude too."""
        each = BACKWARD_FLOPS - FORWARD_FLOPS if back else FORWARD_FLOPS
        tokens = self._plan.tokens_per_sample
        return sum(each * tokens * layer.chosen * layer.numel for layer in self._experts.layers)

    def _expected(self, n: int) -> Question | None:
        """In timing mode all experts of a layer are asked for equally many tokens."""
        if not 0 <= n < len(self._experts.layers):
            return None
        layer = self._experts.layers[n]
        tokens = max(1, self._count * self._plan.tokens_per_sample * layer.chosen // len(layer.homes))
        counts: dict[Peer, list[tuple[int, int]]] = {}
        for e, home in enumerate(layer.homes):
            counts.setdefault(home, []).append((e, tokens))
        return Question(layer=n, asked={peer: tuple(each) for peer, each in sorted(counts.items())})
