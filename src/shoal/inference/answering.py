"""Where commands get their answers: from a model in this process, or from the stages of a run."""

from __future__ import annotations

import gc
import signal
import threading
import warnings
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import cached_property

from shoal.core import loading, prompts
from shoal.core.prompts import Prompting
from shoal.core.state import checkpoint as checkpoints
from shoal.core.tasks import load_task
from shoal.core.world import Peer
from shoal.devices.gpu import limit_memory
from shoal.errors import Notice, UserError
from shoal.export import export
from shoal.inference.answer_weights import TooLarge, Use
from shoal.inference.local_model import LocalModel
from shoal.job import Job, published
from shoal.preparation.prepare import Prepared
from shoal.processes import mailbox
from shoal.processes.answerer import Answerer
from shoal.processes.forkserver import ForkServer
from shoal.processes.processes import Ending, child_command, launch
from shoal.roster.active_runs import is_going_on
from shoal.runtime.loop.chat_session import OPERATOR_GRAPH
from shoal.runtime.step.generation import can_generate, longest_context
from shoal.utils.signals import StopSignals
from shoal.utils.system import command_line


@dataclass(frozen=True, kw_only=True)
class ModelSource:
    """Which model of a run a command asks. Arguments as the options ``--step``, ``--peer`` and ``--stages``.

    It starts workers at most once, and keeps the model that it has loaded until another `Use` needs it differently.

    Args:
        stack: stops any workers that are started.
        is_command: this process is Shoal's own, so the model may limit its use of the GPU.
    """

    prepared: Prepared
    stack: ExitStack
    step: int | None = None
    peer: Peer | None = None
    stages: bool | None = None
    server: ForkServer | None = None
    is_command: bool = False
    _loaded: list[LocalModel] = field(default_factory=list[LocalModel])

    def local(self, use: Use = Use.CHAT) -> LocalModel:
        if self._loaded and not (self._loaded[0].use is use or self._loaded[0].placement.suits_all):
            self._loaded.clear()
            gc.collect()
        if not self._loaded:
            checkpoint = export.chosen(self.prepared.folder.checkpoints, self.step)
            local = LocalModel(self.prepared.job, checkpoint, self.peer, use)
            if self.is_command and (layout := local.placement.layout) is not None:
                limit_memory(local.device, layout.gpu.memory_bytes)
            self._loaded.append(local)
        return self._loaded[0]

    @cached_property
    def _new_workers(self) -> Answerer:
        return self.stack.enter_context(on_new_workers(self.prepared, self.server))

    @cached_property
    def prompting(self) -> Prompting:
        """As `prompting_of`."""
        return prompting_of(self.prepared.job)

    def answerer(self, use: Use = Use.CHAT) -> Answerer:
        """Unless `stages` decides: the workers of an active run, this process if the model fits, or new workers.

        An evaluation asks an active run only for a model that does not fit here.

        Raises:
            UserError: none of these can answer.
        """
        prepared = self.prepared
        plan = prepared.plan
        root = prepared.folder.root
        stages = False if self.step is not None or self.peer is not None else self.stages
        able = can_generate(plan.routes[0])
        is_active = stages is not False and able and mailbox.is_open(root)
        has_checkpoint = bool(checkpoints.committed(prepared.folder.checkpoints))
        if is_active and (stages or use is not Use.EVALUATION or not has_checkpoint):
            return _of_active_run(prepared)
        problem = "the run is not active"
        if not stages:
            try:
                return self.local(use)
            except TooLarge as error:
                if stages is False or not able or not (plan.pipelined or prepared.open):
                    raise
                problem = error.problem
        if is_active:
            return _of_active_run(prepared)
        if not able:
            raise UserError(OPERATOR_GRAPH, key="--stages", hint="leave it out")
        if prepared.open:
            serve = command_line(["shoal", "join", str(root), "--serve"])
            hint = f"type `{serve}` here, and `shoal join RUN` at the other members"
            raise UserError(problem, file=str(root), hint=hint)
        if not plan.pipelined:
            raise UserError("the run has no pipeline stages", key="--stages", hint="leave it out")
        export.newest(prepared.folder.checkpoints, None)  # without one the workers would have the untrained model
        return self._new_workers


def prompting_of(job: Job) -> Prompting:
    """How the model of a run is prompted.

    Raises:
        UserError: it writes no text.
    """
    if job.data.source not in published.TEXT_SOURCES or not load_task(job).generates:
        problem = f"Shoal cannot turn a prompt into this model's input, which comes from {job.data.source}"
        raise UserError(problem, key="data.source", hint="use the model from `shoal export` in your own code")
    with warnings.catch_warnings(action="ignore", category=Notice):  # the run has shown them
        return prompts.prompting(job, loading.outline(job))


def limited(prompting: Prompting, job: Job, answerer: Answerer) -> Prompting:
    """`prompting` with the context that `answerer` allows."""
    longest: int | None = longest_context(job)
    if isinstance(answerer, LocalModel):
        layout = answerer.placement.layout
        longest = None if layout is None else layout.context
    return prompting if longest is None else replace(prompting, context=min(prompting.context, longest))


def _of_active_run(prepared: Prepared) -> Answerer:
    """Asks the workers that are training or serving the run."""
    root = prepared.folder.root
    within = prepared.job.run.wait_deadline
    return mailbox.Workers(root, within, lambda: is_going_on(root))


@contextmanager
def on_new_workers(prepared: Prepared, server: ForkServer | None) -> Iterator[Answerer]:
    """Start the workers of a run with fixed membership, each with its stages of the newest checkpoint.

    Raises:
        UserError: the run is in progress.
        NoAnswer: a worker has failed.
    """
    folder = prepared.folder
    run = prepared.job.run
    signals = StopSignals()
    ready = threading.Event()
    endings = list[Ending]()

    def supervise() -> None:
        ending = launch(
            folder,
            prepared.plan.peers,
            threads=run.threads or 1,
            tell=lambda report: ready.set() if report.kind == "serving" else None,
            command=lambda peer: [*child_command(folder, peer, resume=True, played=True), "--chat"],
            server=server,
            signals=signals,
        )
        endings.append(ending)

    def failed() -> mailbox.NoAnswer:
        causes = [f"{failure.peer}: {failure.text}" for ending in endings for failure in ending.failures]
        return mailbox.NoAnswer(causes[0] if causes else "the run's workers have ended")

    thread = threading.Thread(target=supervise, name="workers", daemon=True)  # a Python program may exit with them up
    with folder.claimed():
        thread.start()
        try:
            while not ready.wait(mailbox.POLL_S):  # the workers' own deadlines end the thread
                if not thread.is_alive():
                    raise failed()
            yield mailbox.Workers(folder.root, run.wait_deadline, thread.is_alive, failed)
        finally:
            signals.received += [signal.SIGTERM] * 2  # at once: they have nothing to save
            thread.join()
            with suppress(OSError):
                (folder.root / mailbox.FOLDER).rmdir()
