"""Estimates each layer's time in a pretrained model by timing a copy with only one or two transformer blocks.

The copy keeps the embedding, the head and the first blocks of each shape. Only their weights are read; if the folder
has none, they are random. It runs the job's loss on real samples, so fused kernels and skipped positions are reflected.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from statistics import NormalDist, fmean, median, quantiles
from typing import Any, cast

import torch
from torch import Tensor, nn

from shoal.core import loading
from shoal.core.graph.layers import module_layers, repeated
from shoal.core.graph.loss import total_and_weight
from shoal.core.graph.modules.recomputing import recomputing
from shoal.core.graph.modules.shortening import shortened
from shoal.core.loading import LoadedJob
from shoal.core.world import Lane, Work, World
from shoal.devices import heap
from shoal.devices.gpu import is_out_of_memory, synchronize
from shoal.devices.torch_private import tree_leaves
from shoal.errors import UserError
from shoal.job import Job
from shoal.planners._protocol import Took
from shoal.runtime.step.compute import fetch, precision
from shoal.tensors import placeholders
from shoal.worlds.process import run_process

KEPT = 2
"""Blocks kept per shape. The first may need no gradient for its input, so the second represents the others."""
SECONDS = 10.0
REPEATS = 25
"""After the warm-up, passes are repeated for about this long, or this many times; one is always timed."""
WARM_UP = 2
"""Passes that are not timed. The heap still grows in the second, and its page faults would count for every block."""
GOLDEN_RATIO = (1 + 5**0.5) / 2
"""Its multiples spread evenly over a corpus, however few are taken. Packed windows are ordered by record length."""
NEIGHBOUR_SIZE = 1536
CACHE_BYTES = 64 << 20
"""Overwritten before each pass on a CPU. Two blocks would stay in its caches, unlike those of the whole model."""
OUTLIER = 2.0
"""A time counts for at most this multiple of the median."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Conditions:
    """What slows a worker's passes, and is reproduced while they are timed.

    Args:
        neighbours: other workers on this machine's CPU, whose cores are kept busy.
        checkpointing: blocks are checkpointed. The times include its bookkeeping, but not the repeated forward pass.
        trimming: the heap is trimmed, so that each pass has page faults. Otherwise it retains freed tensors.
    """

    neighbours: int = 0
    checkpointing: bool = False
    trimming: bool = False


UNDISTURBED = Conditions()


@dataclass(frozen=True, slots=True)
class Timed:
    """Measured layer times.

    Args:
        layers: path → seconds per sample, forward (from its call to the next layer's) and backward.
        blocks: paths of the repeated blocks.
        repeats: number of passes behind the means.
        variation: the standard deviation of a pass through the whole model, as a share of its time.
    """

    layers: Mapping[str, Took]
    blocks: frozenset[str]
    repeats: int
    variation: float = 0.0

    def of(self, paths: Iterable[str]) -> Took:
        """The total time of these layers."""
        found = [self.layers[path] for path in sorted(paths) if path in self.layers]
        return Took(sum(each.forward_s for each in found), sum(each.backward_s for each in found))


def time_modules(
    job: Job, device: torch.device, *, repeats: int = REPEATS, conditions: Conditions = UNDISTURBED
) -> Timed:
    """Time the layers of the job's model on `device`, with the job's micro-batch, precision and threads.

    Raises:
        UserError: the model cannot be loaded, or a micro-batch does not fit into the device.
    """
    loaded = loading.skeleton(job)

    async def program(world: World) -> Timed:
        loads = [world.spawn(_keep_busy(world, f"neighbour {n}"), "neighbour") for n in range(conditions.neighbours)]
        try:
            timing = partial(_time, world, job, loaded, repeats, conditions)
            return await world.run(timing, Work("profile blocks"))
        finally:
            for load in loads:
                load.cancel()

    threads = job.run.threads or 1
    with nullcontext() if conditions.trimming else heap.retaining():
        return run_process(program, me="profile", peers=["profile"], device=device, seed=job.run.seed, threads=threads)


async def _keep_busy(world: World, lane: str) -> None:
    """Stand in for another worker. Cores share caches, memory bandwidth and power, and often their execution units."""
    matrix = torch.ones(NEIGHBOUR_SIZE, NEIGHBOUR_SIZE)
    product = partial(torch.mm, matrix, matrix, out=torch.empty_like(matrix))
    work = Work("neighbour", lane=cast(Lane, lane), slow=True)  # a real world starts a thread for any name
    while True:
        await world.run(product, work)


def _time(world: World, job: Job, loaded: LoadedJob, repeats: int, conditions: Conditions) -> Timed:
    model, micro = loaded.model, job.batch.micro
    paths = {model.get_submodule(path): path for path in module_layers(model)}
    blocks = frozenset(paths[block] for block in repeated(model) if block in paths)
    with shortened(model, KEPT) as runs, _Stopwatch(world).on(paths) as watch:
        try:
            placeholders.replace(model, partial(_with_values, world.device))
            model.to(world.device)
            passes = _passes(world, job, loaded, watch, repeats, conditions)
        except RuntimeError as error:
            if not is_out_of_memory(error):
                raise
            problem = f"a block and the head do not fit into this device with {micro} samples"
            raise job.error("batch.micro", problem, hint="reduce it", shown=False) from None
        except (IndexError, KeyError, AttributeError, ValueError) as error:
            problem = f"the model does not run with fewer blocks ({type(error).__name__}: {error})"
            raise UserError(problem, key="model.pretrained", hint="use `shoal probe --from-run` instead") from error
    stands_for, found = {path: run.kept[-1] for run in runs for path in run.removed}, {}
    totals = [0.0] * len(passes)
    for path in paths.values():
        timed = [each.get(stands_for.get(path, path), Took(0.0, 0.0)) for each in passes]
        totals = [total + each.forward_s + each.backward_s for total, each in zip(totals, timed, strict=True)]
        forward_s = _clipped_mean([each.forward_s for each in timed])
        backward_s = _clipped_mean([each.backward_s for each in timed])
        if conditions.checkpointing and path in blocks:
            backward_s = max(0.0, backward_s - forward_s)
        found[path] = Took(forward_s / micro, backward_s / micro)
    return Timed(found, blocks, len(passes), _variation(totals))


def _variation(seconds: list[float]) -> float:
    """The coefficient of variation. It is estimated from the quartiles, which interruptions do not move."""
    if len(seconds) < 2:
        return 0.0
    lower, middle, upper = quantiles(seconds, method="inclusive")
    return (upper - lower) / (2 * NormalDist().inv_cdf(0.75) * middle)


def _clipped_mean(seconds: list[float]) -> float:
    """A pass adds up many blocks, slow ones too, so the mean counts. A far longer time is an interruption."""
    longest_s = OUTLIER * median(seconds)
    return fmean(min(each, longest_s) for each in seconds)


def _passes(
    world: World, job: Job, loaded: LoadedJob, watch: _Stopwatch, repeats: int, conditions: Conditions
) -> list[Mapping[str, Took]]:
    """Layer times of each pass after the warm-up, on samples spread over the corpus."""
    count = len(loaded.corpus.train)
    passes = list[Mapping[str, Took]]()
    until = 0.0
    evict_caches = torch.zeros(CACHE_BYTES if world.device.type == "cpu" else 0, dtype=torch.uint8).neg_
    while len(passes) <= WARM_UP or (len(passes) < WARM_UP + repeats and world.now() < until):
        first = int(len(passes) * GOLDEN_RATIO % 1 * count)
        samples = [(first + k) % count for k in range(job.batch.micro)]
        batch = fetch(loaded, job, world.device, samples, train=True)
        if conditions.trimming:
            heap.trim()
        checkpointing = recomputing(loaded.model) if conditions.checkpointing else nullcontext()
        evict_caches()
        with torch.enable_grad(), precision(job, world.device), checkpointing:
            watch.start()
            total, _ = total_and_weight(loaded.loss, loaded.model, batch)
        watch.turn(evict_caches)
        total.backward()
        passes.append(watch.stop())
        if len(passes) == WARM_UP:
            until = world.now() + SECONDS
    return passes[WARM_UP:]


def _with_values(device: torch.device, old: nn.Parameter) -> nn.Parameter:
    if not placeholders.is_placeholder(old):
        return old
    try:
        values = placeholders.values(old).to(device)
    except UserError:  # the folder has only a configuration
        values = torch.empty(old.shape, dtype=old.dtype, device=device)
        values = values.uniform_(-0.03, 0.03) if values.is_floating_point() else values.random_(0, 127)
    return nn.Parameter(values, old.requires_grad)


class _Stopwatch:
    """Charges the time of a pass to the layer that was called last, or whose gradients are being computed."""

    def __init__(self, world: World) -> None:
        self._world, self._device, self._since, self._backward = world, world.device, 0.0, False
        self._layer: str | None = None
        self._seconds: dict[str, list[float]] = defaultdict(lambda: [0.0, 0.0])

    @contextmanager
    def on(self, paths: Mapping[nn.Module, str]) -> Iterator[_Stopwatch]:
        with ExitStack() as stack:
            for module, path in paths.items():
                stack.enter_context(module.register_forward_pre_hook(partial(self._called, path), with_kwargs=True))
            yield self

    def start(self) -> None:
        self._seconds.clear()
        self._layer, self._backward, self._since = None, False, self._now()

    def turn(self, untimed: Callable[[], object]) -> None:
        """The backward pass begins, after `untimed`."""
        self._switch(self._layer)
        untimed()
        self._since = self._now()
        self._backward = True

    def stop(self) -> dict[str, Took]:
        self._switch(None)
        return {path: Took(*seconds) for path, seconds in self._seconds.items()}

    def _called(self, path: str, module: nn.Module, args: Any, kwargs: Any) -> None:
        if self._backward:  # recomputation under activation checkpointing
            return
        before = self._layer
        self._switch(path)
        trained = next((x for x in tree_leaves((args, kwargs)) if isinstance(x, Tensor) and x.requires_grad), None)
        if trained is not None and before is not None and not trained.is_leaf:
            trained.register_hook(lambda _: self._switch(before) if self._layer == path else None)

    def _switch(self, layer: str | None) -> None:
        if self._layer is not None:
            now = self._now()
            self._seconds[self._layer][self._backward] += now - self._since
            self._since = now
        self._layer = layer

    def _now(self) -> float:
        synchronize(self._device)
        return self._world.now()
