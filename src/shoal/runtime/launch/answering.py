"""Where ``shoal chat`` gets its answers: from a model in this process, or from the stages of a run.

An `Answerer` yields the replies to a prompt, up to the last token. Closing its iterator cancels the answer.
"""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import cached_property

import torch
from torch import nn

from shoal.core import loading
from shoal.core.state.checkpoint import Found
from shoal.core.world import Peer
from shoal.errors import UserError
from shoal.job import Job, published
from shoal.models import hugging_face, weight_files
from shoal.models.decoding import Decoder, Prompt, answering
from shoal.runtime.export import export
from shoal.runtime.launch import heap, mailbox
from shoal.runtime.launch.credentials import is_going_on
from shoal.runtime.launch.forkserver import ForkServer
from shoal.runtime.launch.preparation.prepare import Prepared
from shoal.runtime.launch.processes import Ending, child_command, launch
from shoal.runtime.launch.signals import StopSignals
from shoal.runtime.loop.chat import Reply
from shoal.runtime.step.compute import precision
from shoal.utils import cgroups, devices, placeholders
from shoal.utils.text import size

Answerer = Callable[[Prompt], Generator[Reply, None, None]]

USABLE = 0.8
"""The share of a device's memory that weights may take. The rest is for the cache and for other programs."""
_AMPLE = 0.25
"""Up to this share of the memory, frozen 16-bit weights are widened once instead of for every token."""


class TooLarge(UserError):
    """The model fits on no device of this machine."""


class LocalModel:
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
        self._job = _widened(job, _AMPLE * memory)
        self.step = checkpoint.step
        self.model = export.trained(self._job, checkpoint, export.peers_of(job, checkpoint, peer)).model
        needed = weight_files.nbytes([*self.model.parameters(), *self.model.buffers()])
        usable = (gpu for gpu in devices.gpus() if gpu.float64 or job.run.precision != "float64")
        gpu = next((gpu for gpu in usable if needed <= USABLE * gpu.memory_bytes), None)
        if gpu is None and needed > USABLE * memory:
            raise TooLarge(f"the model takes {size(needed)}, and this machine has {size(memory)}")
        self.device = torch.device("cpu") if gpu is None else torch.device(gpu.kind, gpu.index)
        self._place(self.model)

    def _place(self, model: nn.Module) -> nn.Module:
        export.download(self._job, model)
        placeholders.materialize(model, lambda tensor: tensor.to(self.device))
        return model.to(self.device).eval()

    @cached_property
    def _base(self) -> nn.Module:
        if self._job.model.adapt.name != "none":
            return self.model
        return self._place(loading.skeleton(self._job, corpus=loading.outline(self._job)).model)

    def __call__(self, prompt: Prompt) -> Generator[Reply, None, None]:
        model = self._base if prompt.base else self.model
        written = list[int]()
        ending = ""
        decoder = Decoder(model, prompt, self.device)
        with answering(model, prompt):
            while not ending:
                with torch.no_grad(), nullcontext() if self.device.type == "cpu" else precision(self._job, self.device):
                    written.append(decoder.next_token(written))
                ending = prompt.ending(written)
                yield Reply(token=written[-1], ending=ending, step=self.step)


def _widened(job: Job, limit_bytes: float) -> Job:
    """`job` with frozen weights in float32, which gives the same results, if they take no more than `limit_bytes`."""
    if job.model.pretrained is None or job.model.adapt.frozen != "published":
        return job
    sources = hugging_face.sources_in(published.model_folder(job))
    if not 0 < sum(4 * torch.Size(source.shape).numel() for source in sources.values()) <= limit_bytes:
        return job
    return job.with_values({"model.adapt.frozen": "float32"})


def of_active_run(prepared: Prepared) -> Answerer:
    """Asks the workers that are training or serving the run."""
    root = prepared.folder.root
    within = prepared.job.run.wait_deadline
    return lambda prompt: mailbox.ask(root, prompt, within=within, alive=lambda: is_going_on(root))


@contextmanager
def on_new_workers(prepared: Prepared, server: ForkServer | None = None) -> Iterator[Answerer]:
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

    def answer(prompt: Prompt) -> Generator[Reply, None, None]:
        try:
            yield from mailbox.ask(folder.root, prompt, within=run.wait_deadline, alive=thread.is_alive)
        except mailbox.NoAnswer as error:
            raise (error if thread.is_alive() else failed()) from None

    thread = threading.Thread(target=supervise, name="workers")
    with folder.claimed():
        thread.start()
        try:
            while not ready.wait(mailbox.POLL_S):  # the workers' own deadlines end the thread
                if not thread.is_alive():
                    raise failed()
            yield answer
        finally:
            signals.received += [signal.SIGTERM] * 2  # at once: they have nothing to save
            thread.join()
            with suppress(OSError):
                (folder.root / mailbox.FOLDER).rmdir()
