"""The one protocol that moves tensors by name: for joins, resharding, checkpoints, gathering and initial values.

A policy describes what must move as a list of `Move`s, each of about one bucket. Every sender streams its moves to each
receiver in order, in small pieces and without waiting for a round trip. The receiver installs one move at a time, and
returns receipts to its senders and to the members that wait for it.

* **Memory.** A sender reads its tensors piece by piece, and stays at most `WINDOW_BYTES` ahead of the last receipt. A
  receiver holds one move, and one window per sender.
* **Deadlines.** ``run.wait_deadline`` applies to one piece, so a transfer may take any time while it makes progress. If
  it stalls, the receiver blames its sender after one deadline, and the others blame the receiver after two.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

import torch
from torch import Tensor

from shoal.core.decisions import checked, with_retries
from shoal.core.state.packing import Packed, Reader, unpack
from shoal.core.state.transfer import State
from shoal.core.world import Lane, Message, Payload, Peer, Tag, Work, World
from shoal.errors import BadMessage, UserError
from shoal.hub.transfer_rate import RateMeter
from shoal.utils.text import size

WINDOW_BYTES = 8 << 20
"""Enough for 200 MB/s at a round trip of 40 ms."""
MIN_PIECE_BYTES = 1 << 12
MAX_PIECE_BYTES = 1 << 18
PIECE_S = 0.1
"""A piece should take about `PIECE_S` to send, so that progress shows on any link and other messages wait little."""
RECEIPT_S = 0.25
"""The time after which the next piece is acknowledged, even if the window is almost empty."""
FIRST_REPORT_S = 2.0
REPORT_S = 15.0
"""When the user first hears of a transfer, and how often after that."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Move:
    """Peer `to` gets one state from each of the `senders`. A policy may add fields in a subclass.

    Args:
        senders: sender → its weight in a mean. If `to` is among them, it reads its own state when it installs.
        names: the parameters and buffers in the state.
        nbytes: the size of one state, for timing mode.
    """

    to: Peer
    senders: Mapping[Peer, float]
    names: tuple[str, ...] = ()
    nbytes: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class TransferProgress:
    """How far `receiver` has come with `moves` moves: it has installed `done`, and received `nbytes` of `total`.

    The total is 0 if it is not known.
    """

    receiver: Peer
    done: int
    moves: int
    nbytes: int
    total: int = 0


async def transfer[M: Move](
    world: World,
    moves: Sequence[M],
    source: Callable[[M], Packed],
    install: Callable[[M, Mapping[Peer, State]], None],
    *,
    tag: Tag,
    watchers: Collection[Peer] = (),
    priority: int = 0,
    rate: Callable[[], float] = lambda: math.inf,
    lane: Lane = "update",
    on_progress: Callable[[TransferProgress], None] = lambda progress: None,
    on_installed: Callable[[M], None] = lambda move: None,
) -> None:
    """Carry out `moves`. Returns when the receivers that this peer serves or watches have installed everything.

    Args:
        moves: for one receiver, in the same order at all peers. A sender may omit the moves that it has no part in.
        source: this peer's state for a move; called inside a computation.
        install: called inside a computation with the other senders' states. It raises `ValueError` or `UserError` if
            they do not fit.
        watchers: peers that also call this, to wait for the receivers under the same deadline.
        priority: of the pieces; see `World.send`.
        rate: the most bytes per second that this peer may now send to one receiver.
        lane: on which `install` runs.
        on_installed: called after each `install`, also in timing mode.

    Raises:
        Late: a sender or a receiver has made no progress within the deadline.
        BadMessage: a sender's state is malformed, or does not fit.
    """
    channel = _Channel(world, tag, priority, rate, on_progress)
    tasks = []
    for receiver in sorted({move.to for move in moves} - {world.me}):
        outgoing = [move for move in moves if move.to == receiver and world.me in move.senders]
        if outgoing or world.me in watchers:
            tasks.append(world.spawn(_Sender(channel, receiver, source).run(outgoing), tag.kind))
    if incoming := [move for move in moves if move.to == world.me]:
        await _Receiver(channel, incoming, watchers).run(install, lane, on_installed)
    for task in tasks:
        await task


def only_tensor(states: Mapping[Peer, State], name: str, *, like: Tensor) -> Tensor:
    """For an `install`: the tensor `name` of a move that has one sender.

    Raises:
        ValueError: it is missing, or differs from `like` in shape or dtype.
    """
    (state,) = states.values()
    value = state.get(name)
    if not isinstance(value, Tensor) or value.shape != like.shape or value.dtype != like.dtype:
        raise ValueError(f"{name} is not {tuple(like.shape)} {like.dtype}")
    return value


def receipts_of(tag: Tag) -> Tag:
    """The tag of the receipts of a transfer."""
    return replace(tag, kind=f"{tag.kind}-receipt")


def no_source(move: Move) -> Packed:
    """The `source` of a peer that only receives."""
    raise AssertionError(f"nothing is sent to {move.to!r}")


def no_install(move: Move, states: Mapping[Peer, State]) -> None:
    """The `install` of a peer that only sends."""
    raise AssertionError(f"nothing is received from {', '.join(states)}")


@dataclass(frozen=True, slots=True)
class _Channel:
    """The messages of one transfer. Their numbers travel in `Payload.codec`, which timing mode delivers too.

    A piece says how many bytes of its state follow. A receipt has a `TransferProgress`, and the bytes taken from its
    addressee.
    """

    world: World
    tag: Tag
    priority: int
    rate: Callable[[], float]
    on_progress: Callable[[TransferProgress], None]


class _Sender[M: Move]:
    """Sends moves to one receiver, and follows its receipts until it has finished."""

    def __init__(self, channel: _Channel, receiver: Peer, source: Callable[[M], Packed]) -> None:
        self._channel = channel
        self._world = channel.world
        self._receiver = receiver
        self._source = source
        self._sent = self._acknowledged = 0
        self._piece_bytes = MIN_PIECE_BYTES
        self._receipt = asyncio.Event()
        self._finished = False

    async def run(self, moves: Sequence[M]) -> None:
        sending = self._world.spawn(self._send_all(moves), self._channel.tag.kind)
        try:
            await self._follow_receipts()
        except BaseException:
            sending.cancel()
            raise
        await sending

    async def _follow_receipts(self) -> None:
        tag = receipts_of(self._channel.tag)
        while not self._finished:
            message = await with_retries(partial(self._world.recv, tag, source=self._receiver), 1)
            done, moves, nbytes, self._acknowledged = _numbers(message, 4)
            self._finished = done == moves
            self._receipt.set()
            if not self._finished:
                self._channel.on_progress(
                    TransferProgress(receiver=self._receiver, done=done, moves=moves, nbytes=nbytes)
                )

    async def _send_all(self, moves: Sequence[M]) -> None:
        world = self._world
        for move in moves:
            work = Work("copy", touched_bytes=float(move.nbytes), lane="serve", slow=True)
            packed = await world.run(partial(self._source, move), work, timing=Packed(move.nbytes, partial(iter, ())))
            reader = Reader(packed)
            left = await self._send_piece(reader, packed.nbytes)
            while left:
                left = await self._send_piece(reader, left)

    async def _send_piece(self, reader: Reader, left: int) -> int:
        """Send the next piece of a state that has `left` more bytes. Returns the bytes that remain."""
        world = self._world
        channel = self._channel
        while self._sent - self._acknowledged >= WINDOW_BYTES and not self._finished:
            self._receipt.clear()
            await self._receipt.wait()  # `_follow_receipts` has the deadline
        if self._finished:
            raise BadMessage(self._receiver, channel.tag.step, f"{receipts_of(channel.tag).kind}: finished too early")
        nbytes = min(left, self._piece_bytes)
        piece = await world.run(partial(reader.read, nbytes), Work("copy", lane="serve", slow=True))
        body = Payload((piece,) if world.numeric else (), nbytes, str(left - nbytes))
        self._sent += nbytes
        began = world.now()
        await world.send(self._receiver, channel.tag, body, priority=channel.priority)
        if (early_s := began + nbytes / channel.rate() - world.now()) > 0:
            await world.sleep(early_s)
        seconds = world.now() - began
        if seconds > 2 * PIECE_S:
            self._piece_bytes = max(MIN_PIECE_BYTES, self._piece_bytes // 2)
        elif seconds < PIECE_S and nbytes == self._piece_bytes:
            self._piece_bytes = min(MAX_PIECE_BYTES, 2 * self._piece_bytes)
        return left - nbytes


class _Receiver[M: Move]:
    """Receives and installs this peer's moves in order."""

    def __init__(self, channel: _Channel, moves: Sequence[M], watchers: Collection[Peer]) -> None:
        self._channel = channel
        self._world = channel.world
        self._moves = moves
        senders = {sender for move in moves for sender in move.senders}
        self._audience = sorted({*senders, *watchers} - {channel.world.me})
        self._taken = Counter[Peer]()
        self._done = self._acknowledged = 0
        self._acknowledged_at = channel.world.now()

    async def run(
        self, install: Callable[[M, Mapping[Peer, State]], None], lane: Lane, on_installed: Callable[[M], None]
    ) -> None:
        world = self._world
        for move in self._moves:
            raw = {sender: await self._receive(sender) for sender in move.senders if sender != world.me}
            work = Work("take", touched_bytes=float(move.nbytes * len(move.senders)), lane=lane, slow=True)
            await world.run(partial(self._install, install, move, raw), work)
            raw.clear()  # before the next state arrives
            on_installed(move)
            self._done += 1
            self._acknowledge_if_due()

    async def _receive(self, sender: Peer) -> Tensor:
        """The bytes of the next state from `sender`."""
        world = self._world
        tag = self._channel.tag
        raw: Tensor | None = None
        start = 0
        while True:
            message = await world.recv(tag, source=sender)
            (left,) = _numbers(message, 1)
            stop = start + message.body.nbytes
            try:
                if raw is None:
                    raw = torch.empty(stop + left, dtype=torch.uint8, device="cpu" if world.numeric else "meta")
                if stop + left != len(raw):
                    raise ValueError("its size has changed")
                if world.numeric:
                    raw[start:stop] = message.one(raw[start:stop], finite=False)
            except (ValueError, RuntimeError, TypeError) as error:
                raise BadMessage(sender, tag.step, f"{tag.kind}: not readable") from error
            self._taken[sender] += message.body.nbytes
            self._acknowledge_if_due()
            if not left:
                return raw
            start = stop

    def _install(self, install: Callable[[M, Mapping[Peer, State]], None], move: M, raw: Mapping[Peer, Tensor]) -> None:
        tag = self._channel.tag
        states: dict[Peer, State] = {}
        for sender, packed in raw.items():
            try:
                states[sender] = unpack(packed)
            except ValueError as error:
                raise BadMessage(sender, tag.step, f"{tag.kind}: {error}") from error
        try:
            install(move, states)
        except (UserError, ValueError) as error:
            if not states:
                raise
            raise BadMessage(next(iter(states)), tag.step, f"{tag.kind}: {error}") from error

    def _acknowledge_if_due(self) -> None:
        world = self._world
        tag = receipts_of(self._channel.tag)
        nbytes = self._taken.total()
        finished = self._done == len(self._moves)
        due = nbytes - self._acknowledged >= WINDOW_BYTES / 4 or world.now() - self._acknowledged_at >= RECEIPT_S
        if not (finished or due):
            return
        self._acknowledged = nbytes
        self._acknowledged_at = world.now()
        for peer in self._audience:
            receipt = Payload((), 0, f"{self._done} {len(self._moves)} {nbytes} {self._taken[peer]}")
            world.spawn(world.send(peer, tag, receipt), tag.kind)
        if not finished:
            progress = TransferProgress(receiver=world.me, done=self._done, moves=len(self._moves), nbytes=nbytes)
            self._channel.on_progress(progress)


def _numbers(message: Message, count: int) -> list[int]:
    """The `count` natural numbers in a message's codec."""

    def parse() -> list[int]:
        numbers = [int(word) for word in message.body.codec.split()]
        if len(numbers) != count or min(numbers) < 0:
            raise ValueError(message.body.codec)
        return numbers

    return checked(message.source, message.tag, parse)


class ProgressText:
    """An `on_progress` that occasionally gives `show` a line for the user, once the transfer has taken a while.

    Args:
        subject: what the receivers get, such as ``"the model"``.
    """

    def __init__(self, world: World, subject: str, show: Callable[[str], None]) -> None:
        self._world = world
        self._subject = subject
        self._show = show
        self._due = world.now() + FIRST_REPORT_S
        self._meters = defaultdict[Peer, RateMeter](RateMeter)

    def __call__(self, progress: TransferProgress) -> None:
        now = self._world.now()
        amount = f"part {progress.done + 1} of {progress.moves}, {size(progress.nbytes)} so far"
        if progress.total:
            amount = str(self._meters[progress.receiver].update(progress.nbytes, progress.total, now))
        if now < self._due:
            return
        self._due = now + REPORT_S
        text = f"receiving {self._subject}: {amount}"
        if progress.receiver != self._world.me:
            text = f"waiting for {progress.receiver}, which is {text}"
        self._show(text)
