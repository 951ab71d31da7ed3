"""Where commands get their answers: from a model in this process, or from the stages of a run."""

from __future__ import annotations

import signal
import threading
import warnings
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from functools import cached_property, partial

import torch
from torch import nn

from shoal.core import loading, prompts
from shoal.core.constraints import Constraints
from shoal.core.prompts import Prompting
from shoal.core.state import checkpoint as checkpoints
from shoal.core.state.checkpoint import Found
from shoal.core.tasks import load_task
from shoal.core.world import Peer
from shoal.errors import Notice, ShoalError, UserError
from shoal.job import AUTO, Job, published
from shoal.models import hugging_face, weight_files
from shoal.models.batching import Batching, Draft, next_tokens
from shoal.models.compact import store_in_float16
from shoal.models.decoding import Decoder, Prompt, answering
from shoal.runtime.export import export
from shoal.runtime.launch import heap, mailbox
from shoal.runtime.launch.answerer import Answerer, Replies
from shoal.runtime.launch.credentials import is_going_on
from shoal.runtime.launch.forkserver import ForkServer
from shoal.runtime.launch.preparation.prepare import Prepared
from shoal.runtime.launch.processes import Ending, child_command, launch
from shoal.runtime.launch.signals import StopSignals
from shoal.runtime.loop.chat_session import OPERATOR_GRAPH, Reply, missing_base
from shoal.runtime.step.compute import precision
from shoal.runtime.step.generation import can_generate, longest_context
from shoal.utils import cgroups, devices, placeholders
from shoal.utils.gpu import autocast, prefers_float16
from shoal.utils.system import command_line
from shoal.utils.text import size

USABLE = 0.8
"""The share of a device's memory that weights may take. The rest is for the cache and for other programs."""
BATCH_TOKENS = 8192
"""The most tokens in the cache of a batch."""
_AMPLE = 0.25
"""Up to this share of the memory, a CPU widens frozen 16-bit weights once instead of for every token."""


class TooLarge(UserError):
    """The model fits on no device of this machine."""


class LocalModel(Answerer):
    """A checkpoint's model in this process, with its frozen weights quantised as they were in training.

    Args:
        peer: as for `shoal.runtime.export.export.export`.

    Raises:
        TooLarge: before any weight is read.
        UserError: the checkpoint cannot be used.
    """

    def __init__(self, job: Job, checkpoint: Found, peer: Peer | None = None) -> None:
        job = published.pinned(job, weights=True)
        memory = min(cgroups.memory_bytes(), heap.usable_bytes())
        usable = [gpu for gpu in devices.gpus() if gpu.float64 or job.run.precision != "float64"]
        self._job = job if usable else _widened(job, _AMPLE * memory)
        self.step = checkpoint.step
        self.model = export.trained(self._job, checkpoint, export.peers_of(job, checkpoint, peer)).model
        needed = weight_files.nbytes([*self.model.parameters(), *self.model.buffers()])
        gpu = next((gpu for gpu in map(devices.with_free_memory, usable) if needed <= USABLE * gpu.memory_bytes), None)
        if gpu is None and needed > USABLE * memory:
            raise TooLarge(f"the model takes {size(needed)}, and this machine has {size(memory)}")
        self.device = torch.device("cpu") if gpu is None else torch.device(gpu.kind, gpu.index)
        if usable and gpu is None:
            warnings.warn(f"answering on the CPU: no GPU has room for {size(needed)}", Notice, stacklevel=2)
        elif gpu is not None:
            warnings.warn(f"answering on {gpu}", Notice, stacklevel=2)
        self._in_float16 = job.run.precision == AUTO and prefers_float16(self.device) and load_task(job).generates
        self._place(self.model)
        self._constraints = Constraints(partial(prompts.tokenizer_of, job))
        self._outboxes = dict[Draft, tuple[deque[Reply | Exception], int]]()
        """For each unfinished answer, the queue of its request and its index there."""

    def _place(self, model: nn.Module) -> nn.Module:
        export.download(self._job, model)
        placeholders.materialize(model, lambda tensor: tensor.to(self.device))
        if self._in_float16:
            store_in_float16(model)
        return model.to(self.device).eval()

    def _widen(self) -> None:
        self._in_float16 = False
        warnings.warn("this model overflows in float16, so it answers in float32", Notice, stacklevel=2)

    @cached_property
    def initial(self) -> nn.Module:
        """A second model, as it was before the first step. With an adapter, the two share their frozen weights."""
        with warnings.catch_warnings(action="ignore", category=Notice):  # the run has shown them
            has_adapter = self._job.model.adapt.name != "none"
            model = loading.skeleton(self._job, weights=not has_adapter, corpus=loading.outline(self._job)).model
        if has_adapter:
            loaded = dict(self.model.named_parameters())
            unread = {name: each for name, each in model.named_parameters() if placeholders.is_placeholder(each)}
            shared = {each: loaded[name] for name, each in unread.items() if not each.requires_grad}
            placeholders.replace(model, lambda parameter: shared.get(parameter, parameter))
        return self._place(model)

    def computing(self) -> AbstractContextManager[object]:
        """The precision in which it answers."""
        if self._in_float16:
            return autocast(self.device, "float16")
        return nullcontext() if self.device.type == "cpu" else precision(self._job, self.device)

    def submit(self, prompts: Sequence[Prompt]) -> Replies:
        outbox = deque[Reply | Exception]()
        drafts = [self._batching.add(prompt) for prompt in prompts]
        self._outboxes |= {draft: (outbox, index) for index, draft in enumerate(drafts)}
        try:
            while outbox or any(draft in self._outboxes for draft in drafts):
                reply = outbox.popleft() if outbox else None
                if isinstance(reply, Exception):
                    raise reply
                yield reply
        finally:
            for draft in drafts:
                self._remove(draft)

    def advance(self) -> None:
        batch = self._batching.next_pass()
        try:
            tokens = self._next_tokens(batch) if batch else []
        except Exception as error:  # the model's own code may raise anything, and other passes may work
            for draft in batch:
                self._outboxes[draft][0].append(error)
                self._remove(draft)
            return
        for draft, token in zip(batch, tokens, strict=True):
            outbox, index = self._outboxes[draft]
            draft.tokens.append(token)
            reply = Reply(index=index, token=token, ending=draft.prompt.ending(draft.tokens), step=self.step)
            outbox.append(ShoalError(draft.problem) if draft.problem else reply)
            if draft.problem or reply.ending:
                self._remove(draft)

    @cached_property
    def _batching(self) -> Batching:
        return Batching(self.model, BATCH_TOKENS, in_float64=self._job.run.precision == "float64")

    def _remove(self, draft: Draft) -> None:
        self._batching.remove(draft)
        self._outboxes.pop(draft, None)

    def _next_tokens(self, batch: Sequence[Draft]) -> list[int]:
        first = batch[0].prompt
        model = self.model
        if first.base and missing_base(self._job):
            model = self.initial
            first = replace(first, base=False)  # any adapter stays on
        create = partial(Decoder, model, device=self.device, on_overflow=self._widen if self._in_float16 else None)
        with answering(model, first), torch.no_grad(), self.computing():
            return next_tokens(batch, create, self._constraints.of)


def _widened(job: Job, limit_bytes: float) -> Job:
    """`job` with frozen weights in float32, which gives the same results, if they take no more than `limit_bytes`."""
    if job.model.pretrained is None or job.model.adapt.frozen != "published":
        return job
    sources = hugging_face.sources_in(published.model_folder(job))
    if not 0 < sum(4 * torch.Size(source.shape).numel() for source in sources.values()) <= limit_bytes:
        return job
    return job.with_values({"model.adapt.frozen": "float32"})


@dataclass(frozen=True, kw_only=True)
class ModelSource:
    """Which model of a run a command asks. Arguments as the options ``--step``, ``--peer`` and ``--stages``.

    It loads the model, or starts workers, at most once.

    Args:
        stack: stops any workers that are started.
    """

    prepared: Prepared
    stack: ExitStack
    step: int | None = None
    peer: Peer | None = None
    stages: bool | None = None
    server: ForkServer | None = None

    def local(self) -> LocalModel:
        return self._local_model

    @cached_property
    def _local_model(self) -> LocalModel:
        return LocalModel(self.prepared.job, export.chosen(self.prepared.folder.checkpoints, self.step), self.peer)

    @cached_property
    def _new_workers(self) -> Answerer:
        return self.stack.enter_context(on_new_workers(self.prepared, self.server))

    @cached_property
    def prompting(self) -> Prompting:
        """As `prompting_of`."""
        return prompting_of(self.prepared.job)

    def answerer(self, *, prefers_active_run: bool = True) -> Answerer:
        """Unless `stages` decides: the workers of an active run, this process if the model fits, or new workers.

        Args:
            prefers_active_run: otherwise its workers are asked only for a model that does not fit here.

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
        if is_active and (stages or prefers_active_run or not has_checkpoint):
            return _of_active_run(prepared)
        problem = "the run is not active"
        if not stages:
            try:
                return self.local()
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
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", Notice)  # the run has shown them
        return prompts.prompting(job, loading.outline(job))


def limited(prompting: Prompting, job: Job, answerer: Answerer) -> Prompting:
    """`prompting` with the context that `answerer` allows."""
    if isinstance(answerer, LocalModel):
        return prompting
    return replace(prompting, context=min(prompting.context, longest_context(job)))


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
