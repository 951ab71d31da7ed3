"""The held-out loss of the mean model, divided among the pipeline replicas. Training state is never modified.

Every evaluation uses the first `eval_batches` micro-batches of the held-out set. Batch k goes to replica k mod n; in an
elastic run batches are assigned in proportion to the replicas' shares. Samples of unequal cost are divided one by one.
The leader sums the results.

Activations travel exactly unless the pipeline has an `evaluation_wire`. With one, the loss includes its rounding.
`compressed_loss` scores the network that is being trained, of which the lossy codecs are a part.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial

from torch import Tensor, nn

from shoal.core.world import Tag, Task, Work, dense
from shoal.devices.gpu import Number, total
from shoal.runtime.step.compute import micro_batches
from shoal.runtime.step.division import divide
from shoal.runtime.step.pipeline import Pipeline, Sending
from shoal.runtime.step.stage import Stage
from shoal.runtime.step.wire import Wire

EVALUATED = "eval-value"
COMPRESSED = "eval-compressed"
OnBatch = Callable[[int, int], None]
"""Called before each of a worker's batches with its number, from 1, and their count."""


async def held_out_loss(
    pipeline: Pipeline, t: int, mean: nn.Module, own_batches: Sequence[Sequence[int]], on_batch: OnBatch | None
) -> tuple[float, float]:
    """This worker's part of the held-out evaluation: (sum of losses, weight); zeros except at the last stage.

    Args:
        mean: the local part of the model to evaluate.
    """
    return await _summed_loss(pipeline, Tag(EVALUATED, t), mean, own_batches, on_batch, pipeline.evaluation_wire)


async def compressed_loss(
    pipeline: Pipeline, t: int, mean: nn.Module, own_batches: Sequence[Sequence[int]], on_batch: OnBatch | None
) -> tuple[float, float]:
    """`held_out_loss` with activations that travel as in training. Its predictions are not counted."""
    return await _summed_loss(pipeline, Tag(COMPRESSED, t), mean, own_batches, on_batch, pipeline.wire)


async def _summed_loss(
    pipeline: Pipeline,
    tag: Tag,
    mean: nn.Module,
    own_batches: Sequence[Sequence[int]],
    on_batch: OnBatch | None,
    wire: Wire | None,
) -> tuple[float, float]:
    world = pipeline.world
    send = Sending(world, None)
    lent: dict[str, Tensor] = {}
    overlaps = wire is not None and pipeline.devices.count(world.me) > 1
    results: list[tuple[Number, Number] | None] = []
    running = deque[Task[tuple[Number, Number] | None]]()
    for k, samples in enumerate(announced(own_batches, on_batch)):
        batch = forward_loss(pipeline, replace(tag, part=(k,)), samples, mean, send, wire=wire, lent=lent)
        if overlaps and k:  # a batch that comes back to this device must not hold up the next one
            running.append(world.spawn(batch, tag.kind))
        else:
            results.append(await batch)
        if len(running) == 2 * len(pipeline.devices):  # one at each stage and on each link
            results.append(await running.popleft())
        if k == 0 and tag.kind == EVALUATED:
            pipeline.first_evaluated = tag.step, samples, results[0]
    results += [await task for task in running]
    await send.done()
    for samples, result in zip(own_batches, results, strict=True) if tag.kind == EVALUATED else ():
        pipeline.evaluated.add_loss(samples, result)
    sums = [result for result in results if result is not None]
    return total(loss for loss, _ in sums), total(weight for _, weight in sums)


async def forward_loss(
    pipeline: Pipeline,
    tag: Tag,
    samples: Sequence[int],
    model: nn.Module,
    send: Sending,
    *,
    train: bool = False,
    wire: Wire | None = None,
    lent: dict[str, Tensor] | None = None,
) -> tuple[Number, Number] | None:
    """This worker's part of one forward pass: (sum of losses, weight) at the last stage, otherwise None.

    Args:
        tag: the messages' tag, to which each appends its activation's name.
        train: `samples` are from the training set.
        wire, lent: as in `forward`.
    """

    def compute(stage: Stage, values: Mapping[str, Tensor]) -> dict[str, Tensor]:
        inputs = pipeline.inputs(stage, samples, 0, 0, train=train)
        return pipeline.evaluate(stage, values, inputs, model, counted=tag.kind == EVALUATED)

    outputs = await forward(pipeline, tag, model, send, compute, samples=len(samples), lent=lent, wire=wire)
    if outputs is None:
        return None
    last = pipeline.stages[len(pipeline.devices) - 1]
    return Number(outputs[last.loss]), Number(outputs[last.weight])


async def forward(
    pipeline: Pipeline,
    tag: Tag,
    model: nn.Module,
    send: Sending,
    compute: Callable[[Stage, Mapping[str, Tensor]], dict[str, Tensor]],
    *,
    samples: int,
    lent: dict[str, Tensor] | None = None,
    wire: Wire | None = None,
    amount: float = 0.0,
    label: str = "evaluate",
) -> dict[str, Tensor] | None:
    """This worker's part of a pass without gradients: the result of `compute` at the last stage, otherwise None.

    Args:
        samples: the micro-batch size.
        lent: a cache of the tied parameters that earlier passes exchanged; new ones are added.
        wire: compresses the messages; None: they are exact.
        amount: if the pass is part of a training step, the samples that cost as much.
        label: names the pass in timelines and progress lines.
    """
    world = pipeline.world
    devices = pipeline.devices
    parameters = dict(model.named_parameters())
    lent = {} if lent is None else lent
    values = dict(lent)
    result = None
    for stage in (stage for place, stage in pipeline.stages.items() if devices[place] == world.me):
        for edge in (*stage.input_edges, *stage.borrowed_edges):
            if edge.value not in values:
                message = await world.recv(replace(tag, part=(*tag.part, edge.value)), source=devices[edge.source])
                values[edge.value] = pipeline.unpacked(message, edge, samples)[0]
        work = replace(stage.work("F", amount or samples, label), slow=True)
        with pipeline.timed() if amount else nullcontext():
            outputs = await world.run(partial(compute, stage, values), work)
        result = outputs if stage.last else result
        lends = [edge for edge in stage.lent_edges if edge.value not in lent]
        values |= outputs | {edge.value: parameters[edge.value] for edge in lends}
        lent |= {edge.value: values[edge.value] for edge in (*stage.borrowed_edges, *lends)}
        for edge in (*stage.output_edges, *lends):
            value = values[edge.value].detach()
            for to in pipeline.receivers(edge):
                if wire is not None:
                    rng = partial(world.rng, tag.kind, edge.value, to)
                    pack = partial(wire.pack, value, to, edge, rng, with_shape=True)
                    body, _ = await world.run(pack, Work(label))
                else:
                    body = dense(value.contiguous())
                send(to, replace(tag, part=(*tag.part, edge.value)), body)
    return result


def announced(own: Sequence[Sequence[int]], on_batch: OnBatch | None) -> Iterator[Sequence[int]]:
    for number, samples in enumerate(own, 1):
        if on_batch is not None:
            on_batch(number, len(own))
        yield samples


def batch_count(pipeline: Pipeline) -> int:
    """The number of batches in an evaluation."""
    assert pipeline.loaded is not None
    job = pipeline.job
    return min(job.run.eval_batches, -(-len(pipeline.loaded.corpus.held_out) // job.batch.micro))


def batches(pipeline: Pipeline, *, own: bool, part: range | None = None) -> list[Sequence[int]]:
    """The held-out batches that this pipeline replica evaluates.

    Args:
        own: replicas are not meant to agree, so each evaluates its own model on all batches.
        part: the numbers of the batches to evaluate; by default all of them.
    """
    assert pipeline.loaded is not None
    held_out = pipeline.loaded.corpus.held_out
    micro = pipeline.job.batch.micro
    routes = pipeline.routes
    if part is None:
        part = range(batch_count(pipeline))
    if pipeline.route not in routes:
        return []
    if pipeline.costs is not None:
        samples = range(part.start * micro, min(part.stop * micro, len(held_out)))
        if not own:
            speeds = {route.name: float(route.share) for route in routes if route.share}
            places = divide(pipeline.costs.of(samples, train=False), speeds).get(pipeline.route.name, [])
            samples = [samples[k] for k in places]
        return [*pipeline.micro_batches(samples, train=False)]
    numbers = part if own else part[routes.index(pipeline.route) :: len(routes)]
    if pipeline.world.open and not own and any(route.share for route in routes):  # elastic shares follow speeds
        places = _assigned(len(part), [route.share for route in routes], routes.index(pipeline.route))
        numbers = [part[k] for k in places]
    assigned: list[Sequence[int]] = [range(k * micro, min((k + 1) * micro, len(held_out))) for k in numbers]
    assigned = [each for batch in assigned for each in pipeline.evaluated.by_source(batch)]
    if pipeline.route.segments[0].ops:
        return assigned
    return [part for batch in assigned for part in micro_batches(batch, pipeline.micro)]  # a joiner's may be smaller


def _assigned(count: int, shares: Sequence[int], me: int) -> list[int]:
    """The batches of replica `me`, if each batch goes to the replica that would finish it first."""
    finished = sorted(((k + 1) / share, n) for n, share in enumerate(shares) if share for k in range(count))
    return [k for k, (_, n) in enumerate(finished[:count]) if n == me]
