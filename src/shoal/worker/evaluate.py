"""Held-out loss of the mean model, shared out over the routes; training state is never touched.

The same held-out batches every time: the first `eval_batches` micro-batches of the held-out set, batch k going to
route k mod n. The leader adds the sums up.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial

from torch import Tensor, nn

from shoal.gpu import Number, total
from shoal.worker.compute import precision
from shoal.worker.pipeline import Pipeline, Sending
from shoal.worker.stage import Stage
from shoal.world import Tag, Work, dense

EVALUATED = "eval-value"


async def held_out_loss(pipeline: Pipeline, t: int, mean: nn.Module, *, own: bool) -> tuple[float, float]:
    """My part of the held-out evaluation, where a loss is computed: (sum of losses, weight).

    Args:
        mean: my part of the model to evaluate.
        own: replicas do not agree, so each route evaluates its own model on all batches.
    """
    world, devices = pipeline.world, pipeline.devices
    parameters = dict(mean.named_parameters())
    losses: list[Number] = []
    weights: list[Number] = []
    send = Sending(world, None)
    stages = [stage for place, stage in pipeline.stages.items() if devices[place] == world.me]
    for k, samples in enumerate(batches(pipeline, own=own)):
        values: dict[str, Tensor] = {}
        for stage in stages:
            for edge in (*stage.takes, *stage.borrows):
                if edge.value not in values:
                    message = await world.recv(Tag(EVALUATED, t, (k, edge.value)), source=devices[edge.source])
                    values[edge.value] = pipeline.unpacked(message, edge, len(samples))[0]
            flops, touched = stage.cost("F", len(samples))
            compute = partial(_evaluate, pipeline, stage, samples, values, mean)
            made = await world.run(compute, Work("evaluate", flops=flops, touched_bytes=touched))
            values |= made
            if stage.last:
                losses.append(Number(made[stage.loss]))
                weights.append(Number(made[stage.weight]))
            values |= {edge.value: parameters[edge.value] for edge in stage.lends}
            for edge in (*stage.gives, *stage.lends):
                for to in pipeline.receivers(edge):
                    body = dense(values[edge.value].detach().contiguous())
                    send(to, Tag(EVALUATED, t, (k, edge.value)), body)
    await send.done()
    return total(losses), total(weights)


def batches(pipeline: Pipeline, *, own: bool) -> list[Sequence[int]]:
    """Those that my route evaluates."""
    assert pipeline.ingredients is not None
    held_out, job = pipeline.ingredients.corpus.held_out, pipeline.job
    micro, routes = job.batch.micro, pipeline.routes
    count = min(job.run.eval_batches, -(-len(held_out) // micro))
    if pipeline.route not in routes:
        return []
    mine = range(count) if own else range(routes.index(pipeline.route), count, len(routes))
    return [range(k * micro, min((k + 1) * micro, len(held_out))) for k in mine]


def _evaluate(
    pipeline: Pipeline, stage: Stage, samples: Sequence[int], values: Mapping[str, Tensor], mean: nn.Module
) -> dict[str, Tensor]:
    with precision(pipeline.job, pipeline.world.device):
        return stage.evaluate(values, pipeline.inputs(stage, samples, 0, 0, train=False), mean)
