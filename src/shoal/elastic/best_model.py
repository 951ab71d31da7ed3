"""Gives the best model of a finished run to the members that were absent when it was saved.

This waits for the end of the run, so it takes nothing from training, and no model is sent that a later one beats. Only
the weights travel; of a federated run, only those of the global model.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Literal

from torch import Tensor

from shoal.core.decisions import LONG_WAIT_S, all_gather
from shoal.core.state import checkpoint, merge
from shoal.core.state.best import Best, in_meta, preferred_step
from shoal.core.state.checkpoint import Found
from shoal.core.state.packing import Packed, pack
from shoal.core.world import Peer, Tag, Work, World
from shoal.elastic.contents import Content, Download
from shoal.elastic.transfers import fetch, serve
from shoal.errors import UserError
from shoal.job import Job
from shoal.mixing.federated import GLOBAL
from shoal.models import weight_files
from shoal.models.weight_files import Computed, Source
from shoal.planners.sync import traits_of
from shoal.runtime.loop.epoch import RunOptions
from shoal.runtime.loop.history import History
from shoal.runtime.loop.reporting import Report
from shoal.runtime.step.state_transfer import ProgressText

OFFER = "best-offer"
WEIGHTS = "best-weights"
STORED = "best-stored"
DISK = Work("best", lane="to_host", slow=True)


@dataclass(frozen=True, slots=True, kw_only=True)
class _BestOffer:
    """One member's message about its checkpoint of the best step.

    Args:
        has_step: it has an intact checkpoint of that step, perhaps from a time when it trained apart from the others.
        has_best: that checkpoint records the best evaluation.
        accepts: it would store the model for its machine.
    """

    has_step: bool = False
    has_best: bool = False
    accepts: bool = False


def step_to_share(job: Job, run_options: RunOptions, history: History) -> int | None:
    """The best step, if the run has finished with a worse one and its members have one model in separate folders."""
    if run_options.folder is None or run_options.local_workers is None or not history.is_complete:
        return None
    for part in job.by_mixing:
        if not traits_of(part).agrees or getattr(part.options.get("mixing"), "personal", ()):
            return None
    step = preferred_step(history.best, history.done)
    return None if step == history.done else step


class BestModel:
    """Sends or receives the best model. A partial download survives the failure of another member."""

    def __init__(self, job: Job, run_options: RunOptions) -> None:
        self._job = job
        self._run_options = run_options
        self._download = Download(run_options.folder and run_options.folder.checkpoints, fits_memory=False)

    async def share(self, world: World, step: int) -> None:
        """Copy the model of `step` to those of the world's peers that lack it. All call this after their last
        checkpoint.

        Raises:
            PeerError: as `fetch`.
        """
        if len(world.peers) == 1:
            return
        run_options = self._run_options
        assert run_options.folder is not None
        folder = run_options.folder.checkpoints
        stores = (
            world.me == min({*(run_options.local_workers or ())} & {*world.peers}) and not run_options.should_stop()
        )
        own_offer, weights = await world.run(partial(_inspect, self._job, folder, step, stores=stores), DISK)
        offers = await all_gather(world, _tag(world, OFFER), own_offer)
        holders = _holders(offers)
        receivers = [peer for peer, offer in offers.items() if offer.accepts and peer not in holders]
        if not holders or not receivers:
            return
        progress = ProgressText(world, "the best model", partial(self._report, "waiting", step))
        if world.me in holders:
            await _send(world, receivers, weights, progress)
        elif world.me in receivers:
            await fetch(world, self._download, holders, tag=_tag(world, WEIGHTS), on_progress=progress)
            problem = await world.run(partial(_store, self._download, folder, step, world.me), DISK)
            self._download.clear()
            source = holders[0] if len(holders) == 1 else f"{len(holders)} members"
            text = f"received this step's model, the run's best, from {source}"
            self._report("note", step, f"the best model could not be saved: {problem}" if problem else text)
        await all_gather(world, _tag(world, STORED), _BestOffer(), within=LONG_WAIT_S)  # later deadlines are shorter

    def _report(self, kind: Literal["note", "waiting"], step: int, text: str) -> None:
        self._run_options.tell(Report(kind=kind, fields={"step": step, "steps": self._job.run.steps, "text": text}))


def _holders(offers: Mapping[Peer, _BestOffer]) -> list[Peer]:
    """The members that can send the best model: those whose checkpoint records the best evaluation, or else any with
    that step. No checkpoint records it if the step was saved before it was evaluated."""
    holders = [peer for peer, offer in offers.items() if offer.has_best]
    return holders or [peer for peer, offer in offers.items() if offer.has_step]


def _inspect(job: Job, folder: Path, step: int, *, stores: bool) -> tuple[_BestOffer, dict[str, Source]]:
    """This member's offer, and the weights that it could send."""
    best = checkpoint.best_so_far(folder)
    accepts = stores and best is not None and best.step == step < best.evaluated
    with suppress(UserError, OSError):
        stored = checkpoint.find(folder, step)
        if weights := _public_weights(job, stored):
            has_best = _is_same_evaluation(in_meta(stored.meta), best)
            return _BestOffer(has_step=True, has_best=has_best, accepts=accepts), weights
    return _BestOffer(accepts=accepts), {}


def _is_same_evaluation(a: Best | None, b: Best | None) -> bool:
    return a is not None and b is not None and (a.step, a.losses) == (b.step, b.losses)


def _public_weights(job: Job, stored: Found) -> dict[str, Source]:
    """The tensors of the model that other members may see."""
    if not any(traits_of(part).federated for part in job.by_mixing):
        return {**merge.model_placeholders(stored, stored.shards)}
    tensors = weight_files.index(checkpoint.shard_file(stored, min(stored.shards)))
    return {key: tensor for key, tensor in tensors.items() if key.startswith(f"mixing.{GLOBAL}/")}


async def _send(world: World, receivers: Sequence[Peer], weights: Mapping[str, Source], progress: ProgressText) -> None:
    keys = sorted(weights)

    def packed(index: int) -> Packed:
        return pack({keys[index]: weight_files.read(weights[keys[index]])})

    content = await world.run(partial(Content.of, len(keys), packed), DISK)
    serving = [serve(world, content, peer, tag=_tag(world, WEIGHTS), on_progress=progress) for peer in receivers]
    for task in [world.spawn(each, WEIGHTS) for each in serving]:
        await task


def _store(download: Download, folder: Path, step: int, me: Peer) -> str:
    """Write the downloaded model as the checkpoint of `step`, with one tensor in memory at a time. Returns an error
    message, which is empty on success."""
    if download.error is not None:
        return str(download.error)
    content = download.content()
    received: dict[str, Source] = {}
    try:
        for index in range(len(content.items)):
            key, tensor = _tensor_in(content, index)
            received[key] = Computed((), lambda index=index: _tensor_in(content, index)[1], tensor.shape, tensor.dtype)
        last = checkpoint.find(folder, max(checkpoint.committed(folder), default=step))
        own = merge.model_placeholders(last, last.shards)  # a federated member keeps its buffers
        checkpoint.write_weights(folder, step, me, own | received, last.meta)
    except (OSError, UserError, ValueError) as error:
        return str(error)
    return ""


def _tensor_in(content: Content, index: int) -> tuple[str, Tensor]:
    """The name and value of the tensor in item `index`. Raises `ValueError` unless the item is exactly one tensor of a
    checkpoint."""
    ((key, tensor),) = content.state(index).items()
    if not isinstance(tensor, Tensor) or tensor.dtype not in weight_files.DTYPES.values():
        raise ValueError(f"{key} is not a tensor of a checkpoint")
    return key, tensor


def _tag(world: World, kind: str) -> Tag:
    return Tag(kind, world.members.since, (world.members.epoch,))
