"""Times each layer of a job's model on a device, for comparison with the roofline estimate.

Layers run in order on a real micro-batch, forward and backward, each from detached activations like a pipeline stage.
A layer's parameters are on the device only while it is timed, so the model need not fit. For a pretrained model only a
block and the head are timed: see `shoal.analysis.probe.blocks`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import torch
from torch import Tensor

from shoal.analysis.probe.blocks import Timed, time_modules
from shoal.analysis.probe.device import measure_device
from shoal.analysis.probe.figures import Settings
from shoal.analysis.probe.host_facts import about_me, host_name
from shoal.cluster import Device
from shoal.core import loading
from shoal.core.graph import Layer
from shoal.core.graph.choice import Graph
from shoal.core.graph.operators.capture import Captured
from shoal.core.graph.operators.program import Pass, Program
from shoal.core.world import Work, World
from shoal.devices.gpu import is_out_of_memory, precision_on, seed_generators, synchronize
from shoal.errors import UserError
from shoal.job import Job
from shoal.planners.costs.profile import Profile, Timing, read, shapes_of
from shoal.runtime.step.compute import fetch, precision
from shoal.tensors.placeholders import values as values_of
from shoal.utils.files import write_whole
from shoal.utils.progress import Tell
from shoal.worlds.process import run_process

SECONDS = 120.0
"""Time budget for all layers. Every layer runs at least twice: a warm-up and a timed run."""


def profile(
    job: Job, *, device: torch.device, repeats: int = 7, tell: Tell = lambda done, total, what: None
) -> tuple[Timing, ...]:
    """Time every layer of the job's model on `device`, with a micro-batch of the job's size, precision and threads.

    Args:
        repeats: runs per layer, fewer if time is up; the median is used.
        tell: called after each layer.

    Raises:
        UserError: the model cannot be captured, or a layer does not fit into the device's memory.
    """
    about = about_me(device)
    memory_bytes = about.memory_bytes or about.host_memory_bytes
    in_process = partial(
        run_process, me="profile", peers=["profile"], device=device, seed=job.run.seed, threads=job.run.threads or 1
    )
    if job.model.pretrained is not None:
        modules = loading.inspect_job(job, partial(loading.capture, job))
        if modules.graph.of_modules:
            speed = in_process(lambda world: _speed(world, job, memory_bytes, repeats))
            tell(0, 0, "timing a block and the head")
            return _of_modules(job, modules, speed, time_modules(job, device, repeats=repeats))
    loaded = loading.skeleton(job)
    captured = loading.capture_operators(job, loaded)
    asked = Asked(
        job=job, loaded=loaded, captured=captured, memory_bytes=memory_bytes, repeats=repeats, seconds=SECONDS
    )
    return in_process(lambda world: time_layers(world, asked, tell))


def _of_modules(job: Job, modules: Graph, device: Device, timed: Timed) -> tuple[Timing, ...]:
    graph, micro = modules.graph, job.batch.micro
    assert graph.cuts is not None
    found = []
    for layer, interval in zip(graph.layers, graph.cuts.intervals, strict=True):
        took = timed.of(interval.modules)
        timing = _timing(job, modules, layer, device, [(micro * took.forward_s, micro * took.backward_s)])
        found.append(timing.model_copy(update={"repeats": timed.repeats, "host": host_name()}))
    return tuple(found)


def save(measured: Profile, path: Path) -> Profile:
    """Merge `measured` into the profile at `path`, atomically, and return the merged profile.

    Raises:
        UserError: the existing file is not a profile, or the path is not writable.
    """
    whole = (read(path) if path.exists() else Profile.of()).merged(measured)
    try:
        write_whole(path, whole.as_text())
    except OSError as error:
        raise UserError(f"cannot write: {error.strerror}", file=str(path), hint="name another --out") from None
    return whole


@dataclass(frozen=True, slots=True, kw_only=True)
class Asked:
    """The arguments of `profile`, with the loaded model, the device's `memory_bytes` and the budget in `seconds`."""

    job: Job
    loaded: loading.LoadedJob
    captured: Captured
    memory_bytes: float
    repeats: int
    seconds: float


async def time_layers(world: World, asked: Asked, tell: Tell) -> tuple[Timing, ...]:
    """`profile`, on this world's device and by its clock."""
    job, graph = asked.job, asked.captured.graph
    device = await _speed(world, job, asked.memory_bytes, asked.repeats)
    chain = _Chain(world, asked)
    await world.run(chain.begin, Work("profile begin"))
    began, timings = world.now(), []
    for k, layer in enumerate(graph.layers):
        until = began + asked.seconds * (k + 1) / len(graph.layers)
        work = Work(f"profile {layer.name}", flops=layer.flops * job.batch.micro, seed=("profile", k))
        runs = await world.run(partial(chain.time, k, until), work)
        timings.append(_timing(job, asked.captured, layer, device, runs))
        tell(k + 1, len(graph.layers), layer.name)
    return tuple(timings)


async def _speed(world: World, job: Job, memory_bytes: float, repeats: int) -> Device:
    """Measure this device at the job's precision."""
    settings = Settings(repeats=repeats)
    dtype = precision_on(world.device, job.run.precision)
    found = await measure_device(world, memory_bytes, settings, precisions=(dtype,))
    if dtype not in found["flops"]:
        problem = "this device cannot multiply matrices of that dtype"
        raise job.error("run.precision", problem, hint='write "float32"')
    return Device(
        name=world.me,
        host=world.me,
        kind=world.device.type,
        flops=found["flops"][dtype]["value"],
        memory_bytes=memory_bytes,
        memory_bandwidth_bytes_per_s=found["memory_bandwidth"]["value"],
    )


def _timing(job: Job, captured: Graph, layer: Layer, device: Device, runs: Sequence[tuple[float, float]]) -> Timing:
    samples = job.batch.micro
    return Timing(
        layer=layer.name,
        inputs=shapes_of(captured, layer),
        samples=samples,
        dtype=job.run.precision,
        kind=device.kind,
        forward_s=median(seconds for seconds, _ in runs),
        backward_s=median(seconds for _, seconds in runs),
        roofline_s=sum(device.seconds(*layer.cost(kind, samples)) for kind in "FB"),
        flops_per_s=device.flops,
        bytes_per_s=device.memory_bandwidth_bytes_per_s,
        repeats=len(runs),
    )


class _Chain:
    """Runs the layers in order, keeping the activations that later layers read."""

    def __init__(self, world: World, asked: Asked) -> None:
        self._world, self._asked, self._captured = world, asked, asked.captured
        self._parameters = dict(asked.loaded.model.named_parameters())
        self._buffers = dict(asked.loaded.model.named_buffers())
        self._values: dict[str, Tensor] = {}
        self._batch: tuple[Tensor, ...] = ()

    def begin(self) -> None:
        """Fetch the batch, repeating samples if the corpus is too small."""
        asked, corpus = self._asked, self._asked.loaded.corpus.train
        samples = [k % len(corpus) for k in range(asked.job.batch.micro)]
        self._batch = fetch(asked.loaded, asked.job, self._world.device, samples, train=True)

    def time(self, k: int, until: float) -> list[tuple[float, float]]:
        """(forward, backward) seconds of each run of layer `k` after the warm-up; at least one run.

        Raises:
            UserError: it does not fit into the device's memory.
        """
        graph, device = self._captured.graph, self._world.device
        layer, later = graph.layers[k], graph.crossing(k + 1)
        losses = (graph.loss, graph.weight, *(end.loss for end in graph.ends))
        last = [name for name in losses if name in layer.ops]
        made = [name for name in later if name in layer.ops and graph.by_name[name].kind != "variable"]
        program = self._captured.program(layer.ops, list(dict.fromkeys([*made, *last])), device=device)
        try:
            taken = self._taken(program)
            warm, _ = self._run(program, taken)
            runs = [self._run(program, taken)[1]]
            while len(runs) < self._asked.repeats and self._world.now() < until:
                runs.append(self._run(program, taken)[1])
        except RuntimeError as error:
            if not is_out_of_memory(error):
                raise
            micro = self._asked.job.batch.micro
            problem = f"layer {layer.name!r} does not fit into this device with {micro} samples"
            raise self._asked.job.error("batch.micro", problem, hint="reduce it", shown=False) from None
        values = self._values | {name: value.detach() for name, value in warm.items() if name in made}
        self._values = {name: value for name, value in values.items() if name in later}
        return runs

    def _taken(self, program: Program) -> dict[str, Any]:
        """The arguments of `program`. Tensors that need gradients are new leaves."""
        by_name, device = self._captured.graph.by_name, self._world.device
        values = {}
        for name in program.inputs:
            shared = by_name[name].kind == "variable"
            value = values_of(self._parameters[name]).to(device) if shared else self._values[name]
            values[name] = value.detach().requires_grad_(by_name[name].value.gradient)
        parameters = {name: self._parameters[name] for name in program.parameters}
        return {
            "values": values,
            "parameters": {n: values_of(p).to(device).requires_grad_(p.requires_grad) for n, p in parameters.items()},
            "buffers": {name: self._buffers[name].to(device, copy=True) for name in program.buffers},
            "batch": self._batch,
        }

    def _run(self, program: Program, taken: dict[str, Any]) -> tuple[dict[str, Tensor], tuple[float, float]]:
        """A layer's outputs and its (forward, backward) seconds. Parameter gradients accumulate, as in a step."""
        job = self._asked.job
        for value in taken["values"].values():
            value.grad = None  # activation gradients do not accumulate across micro-batches
        start = self._clock()
        with precision(job, self._world.device):
            made = program(Pass(samples=job.batch.micro, seed=self._seed), **taken)
        middle = self._clock()
        roots = [value for value in made.values() if isinstance(value, Tensor) and value.requires_grad]
        gradients = [torch.ones_like(value) for value in roots]
        ready = self._clock()
        if roots:
            torch.autograd.backward(roots, gradients)
        return made, (middle - start, self._clock() - ready)

    def _seed(self, op: str) -> None:
        """Seed the generators with a constant, to include the cost that training pays for random operators."""
        seed_generators(0, self._world.device)

    def _clock(self) -> float:
        """The time after synchronising the device."""
        synchronize(self._world.device)
        return self._world.now()
