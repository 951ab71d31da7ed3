"""Runs a case in the virtual world and says what came of it, in facts that a file can hold.

Bits hang on the processor's kernels. `steady` is a process that takes those which every processor of the kind has.
"""

from __future__ import annotations

import gc
import hashlib
import importlib
import json
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Executor, ProcessPoolExecutor
from contextlib import contextmanager
from multiprocessing import get_context
from pathlib import Path
from typing import Any
from unittest import mock

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from released import tiny
from released.cases import Case
from shoal import cluster as clusters
from shoal.core.world import World
from shoal.job import load
from shoal.planners import planning
from shoal.runtime.worker import Outcome, work
from shoal.simulation.virtual.simulation import Simulation, recorded_takes
from shoal.utils.trace import Trace

HERE = Path(__file__).parent
Facts = dict[str, Any]
STEADY = {"ATEN_CPU_CAPABILITY": "default", "MKL_CBWR": "COMPATIBLE", "ONEDNN_MAX_CPU_ISA": "SSE41"}
"""What torch and its libraries read when they start."""
COMMON = ('plan.execution="graph"', 'compress.select="micro-batch"', "compress.both_losses=false")
"""The settings with which every case is recorded."""
LAUNCHES = 3
"""Stored runs that resume in real processes. Their fork servers are forked before this process has any threads."""
LAST_REPLAYED = 30
"""Only the open run is longer. Its replay lacks the friend who joined at step 29, so later steps show nothing."""


@contextmanager
def steady() -> Iterator[Executor]:
    """Another process, for `run`, `plan` and `canary`."""
    before = dict(os.environ)
    with ProcessPoolExecutor(1, get_context("spawn"), gc.set_threshold, gc.get_threshold()) as process:
        os.environ.update(STEADY, PYTHONPATH=os.pathsep.join([str(HERE.parent), before.get("PYTHONPATH", "")]))
        process.submit(canary).result()  # it has started, and read them
        os.environ.clear()
        os.environ.update(before)
        yield process


def start_quickly() -> None:
    """Give the process of `steady` the tests' caches, and forked workers. Recording a release does without them."""
    import forks
    import graphs
    import offline
    from shoal.core import loading
    from shoal.simulation.jobs import Recording

    offline.stay_offline()
    importlib.import_module("preloaded")
    graphs.install()
    loading._captured = graphs.KeptGraphs()
    last_step = Recording.last_step.fget
    Recording.last_step = property(lambda recording: min(last_step(recording), LAST_REPLAYED))
    forks.preload_everything()
    forks.start = lambda: None  # this process stays offline, so its server can wait until it is needed
    servers = _fork_servers() if sys.platform == "linux" else []
    forks.ForkServer.start = lambda *_: servers.pop() if servers else forks.server()


def _fork_servers() -> list[Any]:
    """Servers whose workers start in the folder that this process is in by then."""
    from shoal.processes import forkserver

    folder = f"/proc/{os.getpid()}/cwd"
    run_module = forkserver.run_module

    def run_in_folder(argv: Sequence[str]) -> None:
        os.chdir(folder)
        run_module(argv)

    with mock.patch.object(forkserver, "run_module", run_in_folder):
        return [forkserver.ForkServer.begin() for _ in range(LAUNCHES)]


def plan(case: Case) -> Facts:
    """The plan of `case`, as its file has it, without what is measured, hangs on the processor or was added."""
    job, cluster = load(HERE / "job.toml", case.overrides), clusters.load(HERE / f"clusters/{case.cluster}.toml")
    found = json.loads(planning.plan(job, cluster).to_json())
    del found["costs"]["memory_bytes"], found["model_digest"], found["tokens_per_sample"]
    return found


def run(case: Case, takes: Mapping[str, Sequence[Any]] | None = None) -> Facts:
    """What `case` comes to. Nothing of it depends on the clock.

    Args:
        takes: what each worker took and decided where that depends on time: the ``"takes"`` of an earlier run.
    """
    job = load(HERE / "job.toml", (*case.overrides, *COMMON))
    cluster = clusters.load(HERE / f"clusters/{case.cluster}.toml")
    plan = planning.plan(job, cluster)
    tiny.built.clear()

    async def program(world: World) -> Outcome:
        return await work(world, job, plan)

    arrivals = {peer: [_tuples(take) for take in own] for peer, own in (takes or {}).items()}
    simulation = Simulation(cluster, seed=job.run.seed, threads=1, arrivals=arrivals)
    outcomes = simulation.run(program, peers=plan.peers)
    models = {digest([*model.parameters(), *model.buffers()]): model for model in tiny.built}
    made = recorded_takes(event for trace in simulation.traces.values() for event in trace.events)
    greeted = {peer: _greeting(trace) for peer, trace in simulation.traces.items()}
    facts: Facts = {
        "held_out": next((o.eval_loss.hex() for o in outcomes.values() if o.eval_loss is not None), None),
        "peers": {
            peer: {
                "digest": outcome.digest,
                "sums": sums(models[outcome.digest]),
                "losses": [e.fields["loss"] for e in simulation.traces[peer].events if e.kind == "step"],
                "targets": [e.fields["weight"] for e in simulation.traces[peer].events if e.kind == "step"],
                "sent": outcome.sent_bytes - sum(greeted[peer].values()),
                "received": outcome.received_bytes - sum(said.get(peer, 0) for said in greeted.values()),
            }
            for peer, outcome in outcomes.items()
        },
    }
    return facts | ({"takes": made} if made else {})


def _greeting(trace: Trace) -> dict[str, int]:
    """Bytes that a worker sent to each other one before it began: a greeting names versions, so its length varies.
    The check of lossy codecs before the first step counts as part of it."""
    began = next(event.at for event in trace.events if event.kind == "start")
    said: dict[str, int] = {}
    for span in trace.spans:
        if span.lane == "send" and (span.start < began or span.name == "codec-check"):
            said[span.args["to"]] = said.get(span.args["to"], 0) + span.args["bytes"]
    return said


def _tuples(value: Any) -> Any:
    return tuple(map(_tuples, value)) if isinstance(value, list) else value


def sums(model: nn.Module) -> list[float]:
    """The sum of all parameters and buffers, and that of their magnitudes."""
    values = [t.detach().double() for t in (*model.parameters(), *model.buffers())]
    return [float(sum(t.sum() for t in values)), float(sum(t.abs().sum() for t in values))]


def digest(tensors: Sequence[Tensor]) -> str:
    """Of the tensors' bytes, as a run's event log has it."""
    found = hashlib.sha256()
    for t in tensors:
        found.update(t.detach().reshape(-1).view(torch.uint8).numpy().tobytes() if t.numel() else b"")
    return found.hexdigest()[:16]


def canary() -> dict[str, str]:
    """Precision → a digest of what this processor makes of the kernels that the cases use.

    Where it is the same, so are a case's bits.
    """
    torch.set_num_threads(1)
    return {
        "float32": _kernels(torch.float32),
        "float64": _kernels(torch.float64),
        "bfloat16": _kernels(torch.float32, autocast=True),
    }


def _kernels(dtype: torch.dtype, *, autocast: bool = False) -> str:
    x = torch.randn(10, 6, generator=torch.Generator().manual_seed(0), dtype=torch.float64).to(dtype)
    w = torch.linspace(-1, 1, 36, dtype=dtype).reshape(6, 6).requires_grad_()
    with torch.autocast("cpu", torch.bfloat16, enabled=autocast):
        y = F.batch_norm(F.linear(x, w), None, None, training=True).tanh()
        logits = F.linear(F.layer_norm(x + y, (6,)), w)
        loss = F.cross_entropy(logits.float() if autocast else logits, torch.arange(10) % 6, reduction="sum")
    long = torch.linspace(-3, 3, 333, dtype=dtype)
    stepped = nn.Parameter(long.clone())
    stepped.grad = long.sin()
    torch.optim.AdamW([stepped], fused=True).step()
    made = [y, logits, loss, *torch.autograd.grad(loss, w), stepped, long.exp(), long.sum(), long.norm()]
    made += [long.softmax(0), long.sqrt(), x @ x.T, torch.linalg.qr(x)[0]]
    return digest([t.contiguous() for t in made])
