"""Gives the best model of a finished run to the members that were absent when it was saved.

This waits for the end of the run, so it takes nothing from training, and no model is sent that a later one beats. Only
the weights travel; of a federated run, only those of the global model.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from functools import partial
from itertools import cycle
from pathlib import Path
from typing import Literal, cast

from torch import Tensor

from shoal.core.decisions import LONG_WAIT_S, all_gather, pack_object, unpack_object, validated
from shoal.core.state import checkpoint, merge
from shoal.core.state.best import Best, in_meta, preferred_step
from shoal.core.state.checkpoint import Found
from shoal.core.state.packing import Packed, Spool, pack, unpack
from shoal.core.state.transfer import State
from shoal.core.world import Peer, Tag, Work, World
from shoal.errors import UserError
from shoal.job import Job
from shoal.mixing.federated import GLOBAL
from shoal.models import weight_files
from shoal.models.weight_files import Computed, Source
from shoal.planners.sync import traits_of
from shoal.runtime.loop.epoch import RunOptions
from shoal.runtime.loop.history import History
from shoal.runtime.loop.reporting import Report
from shoal.runtime.step.state_transfer import Move, ProgressText, no_install, no_source, transfer

OFFER = "best-offer"
CONTENTS = "best-contents"
WEIGHTS = "best-weights"
STORED = "best-stored"
DISK = Work("best", lane="to_host", slow=True)


@dataclass(frozen=True, slots=True, kw_only=True)
class _Offer:
    """What a member has of the best step.

    Args:
        has_step: it has an intact checkpoint of that step, perhaps from a time when it trained apart from the others.
        has_best: that checkpoint records the best evaluation.
        accepts: it would store the model for its machine.
    """

    has_step: bool = False
    has_best: bool = False
    accepts: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class _Contents:
    """The tensors that follow."""

    keys: tuple[str, ...]


def step_to_share(job: Job, run_options: RunOptions, history: History) -> int | None:
    """The best step, if the run has finished with a worse one and its members have one model in separate folders."""
    if run_options.folder is None or run_options.local_workers is None or not history.is_complete:
        return None
    for part in job.by_mixing:
        if not traits_of(part).agrees or getattr(part.options.get("mixing"), "personal", ()):
            return None
    step = preferred_step(history.best, history.done)
    return None if step == history.done else step


async def share_best(world: World, job: Job, run_options: RunOptions, step: int) -> None:
    """Copy the model of `step` to those of the world's peers that lack it. All call this after their last checkpoint.

    Raises:
        PeerError: as `transfer`.
    """
    if len(world.peers) == 1:
        return
    assert run_options.folder is not None
    folder = run_options.folder.checkpoints

    def tell(kind: Literal["note", "waiting"], text: str) -> None:
        run_options.tell(Report(kind=kind, fields={"step": step, "steps": job.run.steps, "text": text}))

    stores = world.me == min({*(run_options.local_workers or ())} & {*world.peers}) and not run_options.should_stop()
    own_offer, weights = await world.run(partial(_inspect, job, folder, step, stores=stores), DISK)
    offers = await all_gather(world, _tag(world, OFFER), own_offer)
    senders = _senders(offers)
    progress = ProgressText(world, "the best model", partial(tell, "waiting"))
    if world.me in senders:
        if problem := await _receive(world, senders[world.me], folder, step, progress):
            tell("note", f"the best model could not be saved: {problem}")
        else:
            tell("note", f"received this step's model, the run's best, from {senders[world.me]}")
    elif receivers := [receiver for receiver, sender in senders.items() if sender == world.me]:
        await _send(world, receivers, weights, progress)
    if senders:  # the next phase needs all members, and has shorter deadlines
        await all_gather(world, _tag(world, STORED), _Offer(), within=LONG_WAIT_S)


def _senders(offers: Mapping[Peer, _Offer]) -> dict[Peer, Peer]:
    """Receiver → sender. The holders take turns, since each has an uplink of its own."""
    holders = [peer for peer, offer in offers.items() if offer.has_best]
    if not holders:  # the step was saved before it was evaluated
        holders = [peer for peer, offer in offers.items() if offer.has_step]
    receivers = [peer for peer, offer in offers.items() if offer.accepts and peer not in holders]
    return dict(zip(receivers, cycle(holders), strict=False))


def _inspect(job: Job, folder: Path, step: int, *, stores: bool) -> tuple[_Offer, dict[str, Source]]:
    """This member's offer, and the weights that it could send."""
    best = checkpoint.best_so_far(folder)
    accepts = stores and best is not None and best.step == step < best.evaluated
    with suppress(UserError, OSError):
        stored = checkpoint.find(folder, step)
        if weights := _public_weights(job, stored):
            has_best = _is_same_evaluation(in_meta(stored.meta), best)
            return _Offer(has_step=True, has_best=has_best, accepts=accepts), weights
    return _Offer(accepts=accepts), {}


def _is_same_evaluation(a: Best | None, b: Best | None) -> bool:
    return a is not None and b is not None and (a.step, a.losses) == (b.step, b.losses)


def _public_weights(job: Job, stored: Found) -> dict[str, Source]:
    """The tensors of the model that other members may see."""
    if not any(traits_of(part).federated for part in job.by_mixing):
        return {**merge.model_placeholders(stored, stored.shards)}
    tensors = weight_files.index(checkpoint.shard_file(stored, min(stored.shards)))
    return {key: tensor for key, tensor in tensors.items() if key.startswith(f"mixing.{GLOBAL}/")}


async def _send(world: World, receivers: Sequence[Peer], weights: Mapping[str, Source], progress: ProgressText) -> None:
    def source(move: Move) -> Packed:
        return pack({key: weight_files.read(weights[key]) for key in move.names})

    contents = _Contents(keys=tuple(weights))
    moves: list[Move] = []
    for receiver in receivers:
        await world.send(receiver, _tag(world, CONTENTS), pack_object(world, asdict(contents)))
        moves += _moves(world.me, receiver, contents.keys)
    await transfer(world, moves, source, no_install, tag=_tag(world, WEIGHTS), on_progress=progress)


async def _receive(world: World, sender: Peer, folder: Path, step: int, progress: ProgressText) -> str:
    """Returns why the model could not be stored, or nothing. One tensor is in memory at a time."""
    tag = _tag(world, CONTENTS)
    contents = validated(sender, tag, _Contents, unpack_object(world, await world.recv(tag, source=sender)))
    spool = Spool(folder)
    received: dict[str, Source] = {}
    errors: list[OSError | UserError] = []

    def install(move: Move, states: Mapping[Peer, State]) -> None:
        (key,) = move.names
        tensor = states[sender].get(key)
        if not isinstance(tensor, Tensor) or tensor.dtype not in weight_files.DTYPES.values():
            raise ValueError(f"{key} is not a tensor of a checkpoint")
        try:
            packed = spool.keep(pack({key: tensor}))
            received[key] = Computed((), partial(_unpacked, packed, key), tensor.shape, tensor.dtype)
        except OSError as error:
            errors.append(error)

    def store() -> None:
        try:
            last = checkpoint.find(folder, max(checkpoint.committed(folder), default=step))
            own = merge.model_placeholders(last, last.shards)  # a federated member keeps its buffers
            checkpoint.write_weights(folder, step, world.me, own | received, last.meta)
        except (OSError, UserError) as error:
            errors.append(error)

    moves = _moves(sender, world.me, contents.keys)
    await transfer(world, moves, no_source, install, tag=_tag(world, WEIGHTS), on_progress=progress)
    if not errors:
        await world.run(store, DISK)
    return str(errors[0]) if errors else ""


def _unpacked(packed: Packed, key: str) -> Tensor:
    return cast(Tensor, unpack(packed.read())[key])


def _moves(sender: Peer, receiver: Peer, keys: Collection[str]) -> list[Move]:
    return [Move(to=receiver, senders={sender: 1.0}, names=(key,)) for key in keys]


def _tag(world: World, kind: str) -> Tag:
    return Tag(kind, part=(world.members.epoch,))
