"""Downloads the artifacts that a newcomer needs, in pieces from all members and a mirror at once.

An artifact is named by the SHA-256 of its pieces' SHA-256s. Every piece is verified whichever peer sent it, and an
interrupted download resumes from the pieces on disk. Members keep artifacts in an `ArtifactStore`; `Downloader`
requests and serves pieces at a lower priority than training traffic.

A source that stalls or is cut off is asked again. A download fails only when no source is left to wait for, or when
nothing has arrived for `STALL_S`.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import threading
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch

from shoal.core.world import Payload, Peer, Tag
from shoal.errors import PeerLost, ShoalError, UserError
from shoal.hub.pieces import PIECE_BYTES, Artifact, open_range, pieces_of
from shoal.hub.transfer_rate import DownloadStatus
from shoal.transport import Frame
from shoal.transport.frame import flat_bytes, view
from shoal.transport.peering.piece_requests import OVERDUE_S, WINDOW, Download, Mirror, Put
from shoal.utils import system
from shoal.utils.text import size as spoken
from shoal.utils.text import stopwatch

PATIENCE_S = 30.0
"""Time limit for one request, and for waiting after every member has left."""
STALL_S = 360.0
"""Time limit for a download's next piece, from any source. It outlasts a router's restart and the Hub's rate limit."""
ASK, GIVE = "lobby/ask", "lobby/piece"
PRIORITY = -1
"""Priority of all lobby traffic: below that of training."""
ON_PUBLIC_RELAY = "is connected only through a public relay, which carries no model weights"
REPEAT_JOIN = "if the run is still going, repeat `shoal join`, which keeps what has arrived"

Give = Callable[[Peer, Frame], Awaitable[None]]
Progress = Callable[[int, int], None]
"""``progress(bytes done, total bytes)``. It is also called about every second while nothing arrives."""


def _silent(done: int, of: int) -> None:
    """Report no progress."""


class ArtifactStore:
    """The artifacts that this peer serves, by name.

    Args:
        restore: called when a file cannot be read, before it is tried once more.
    """

    def __init__(self, restore: Callable[[], None] = lambda: None) -> None:
        self._restore = restore
        self._restoring = threading.Lock()
        self._held: dict[str, bytes | Path] = {}

    def put(self, content: bytes | Path, artifact: Artifact | None = None) -> Artifact:
        """Serve `content`. Passing its `artifact` skips hashing, and allows serving the pieces of a partial file."""
        artifact = artifact or Artifact.of(content)
        self._held[artifact.name] = content
        return artifact

    def piece(self, name: str, number: int) -> bytes:
        """The bytes of a piece; empty if it is not available."""
        content, start = self._held.get(name, b""), number * PIECE_BYTES
        if number < 0:
            return b""
        if isinstance(content, bytes):
            return content[start : start + PIECE_BYTES]
        if piece := _read_piece(content, start):
            return piece
        with self._restoring:
            self._restore()
        return _read_piece(content, start)


def _read_piece(path: Path, start: int) -> bytes:
    with suppress(OSError), open_range(path, start, start + PIECE_BYTES) as file:
        return file.read(PIECE_BYTES)
    return b""


class Downloader:
    """Requests pieces from members and serves their requests.

    Args:
        give: sends a frame.
        shelf: the artifacts to serve.
        on_public_relay: whether the traffic with a member passes through a public relay at the moment.
    """

    def __init__(self, give: Give, shelf: ArtifactStore, on_public_relay: Callable[[Peer], bool]) -> None:
        self._give = give
        self._shelf = shelf
        self._on_public_relay = on_public_relay
        self.status: DownloadStatus | None = None
        """That of the weights which are being downloaded, for other members' screens. Their caller sets it."""
        self.is_prefetching = False
        self.sources: set[Peer] = set()
        """The connected members."""
        self.received_bytes = 0
        """Bytes of all received pieces, including duplicates."""
        self._cut_off: set[Peer] = set()
        self._downloads: dict[str, Download] = {}
        self._serving: defaultdict[Peer, set[tuple[str, int]]] = defaultdict(set)
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def relayed(self) -> set[Peer]:
        """The connected members that are not asked for weights."""
        return set(filter(self._on_public_relay, self.sources))

    def met(self, peer: Peer) -> None:
        self.sources.add(peer)
        self._cut_off.discard(peer)
        for download in self._downloads.values():
            download.stalled.pop(peer, None)
            download.start_over(peer)
        self._wake()

    def lost(self, peer: Peer, *, is_cut_off: bool = False) -> None:
        """With `is_cut_off`, its connection has failed, so it may return; otherwise it has left."""
        if is_cut_off and peer in self.sources:
            self._cut_off.add(peer)
        self.sources.discard(peer)
        for download in self._downloads.values():
            download.drop(peer)
        self._wake()

    def take(self, peer: Peer, frame: Frame) -> None:
        """Handle a frame of kind `ASK` or `GIVE`.

        Raises:
            ValueError: it is malformed.
        """
        match frame.tag.part:
            case (str(name), int(number)):
                pass
            case _:
                raise ValueError(f"{frame.tag.kind} of {frame.tag.part!r}")
        serving = self._serving[peer]
        if frame.tag.kind == GIVE:
            self._arrived(peer, name, number, frame.body)
        elif (name, number) in serving:
            pass  # an expired request is repeated, and a second copy would only hold up the next piece
        elif len(serving) < 4 * WINDOW:  # above any honest load, including cancelled downloads
            serving.add((name, number))
            self._begin(self._serve(peer, name, number))

    async def fetch(
        self, artifact: Artifact, path: Path, *, most: float, progress: Progress = _silent, is_weights: bool = False
    ) -> None:
        """Download an artifact to `path` atomically, resuming an earlier partial download.

        Args:
            most: size limit in bytes.

        Raises:
            UserError: the artifact exceeds the limit.
            PeerLost: no member has it, all have left, or nothing has arrived for `STALL_S`.
        """
        _check_size(artifact.size, most)
        part = path.with_name(f"{path.name}.part")
        part.touch(0o600)
        with part.open("r+b", buffering=0) as file:
            file.truncate(artifact.size)
            hashes = artifact.hashes
            there = await asyncio.to_thread(_there, part, hashes)

            def put(number: int, piece: memoryview) -> None:
                system.write_at(file.fileno(), piece, number * PIECE_BYTES)

            missing = dict.fromkeys(number for number in range(len(hashes)) if number not in there)
            download = Download(artifact.name, hashes, put, missing, is_weights=is_weights)
            await self._download_all(download, artifact.size, progress)
            os.fsync(file.fileno())
        _finish(part, path)

    async def fetch_bytes(self, artifact: Artifact, *, most: float, progress: Progress = _silent) -> bytes:
        """Like `fetch`, but return the content."""
        _check_size(artifact.size, most)
        pieces: dict[int, bytes] = {}

        def put(number: int, piece: memoryview) -> None:
            pieces[number] = bytes(piece)

        hashes = artifact.hashes
        download = Download(artifact.name, hashes, put, dict.fromkeys(range(len(hashes))))
        await self._download_all(download, artifact.size, progress)
        return b"".join(pieces[number] for number in sorted(pieces))

    async def fetch_pieces(
        self,
        artifact: Artifact,
        numbers: Iterable[int],
        put: Put,
        mirror: Mirror,
        *,
        window: int = WINDOW,
        patient: bool = False,
        count: Callable[[], None] = lambda: None,
    ) -> None:
        """Call `put` with each of these pieces of weights that `mirror` or a member has; the others are left out.

        Args:
            window: outstanding requests per member.
            patient: also wait for members that are not connected.
            count: reports the progress; called about every second, or more often.

        Raises:
            Stalled: nothing has arrived for `STALL_S`.
            OSError: what `put` raised.
        """
        missing = dict.fromkeys(sorted(numbers, reverse=True))
        download = Download(artifact.name, artifact.hashes, put, missing, window, is_weights=True, mirror=mirror)

        async def supply() -> None:
            try:
                await mirror.supply(missing, download.accept)
            except Exception as error:
                download.error = error

        supplying = asyncio.create_task(supply(), name="mirror")
        try:
            await self._download(download, count, patient=patient)
        finally:
            supplying.cancel()

    async def close(self) -> None:
        """Stop serving pieces."""
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    # ------------------------------------------------------------------------------------------------------ asking

    async def _download_all(self, download: Download, size: int, progress: Progress) -> None:
        def count() -> None:
            progress(min((len(download.hashes) - len(download.missing)) * PIECE_BYTES, size), size)

        try:
            await self._download(download, count, patient=True)
        except Stalled as error:
            raise NoSource("", 0, f"{error}; {REPEAT_JOIN}") from None
        if download.missing:
            if download.is_weights:
                download.useless |= dict.fromkeys(self.relayed, ON_PUBLIC_RELAY)
            raise _nobody(download)

    async def _download(self, download: Download, count: Callable[[], None], *, patient: bool) -> None:
        """Returns when all pieces have arrived, or no source is left to wait for. Otherwise as `fetch_pieces`."""
        self._downloads[download.name] = download
        loop = asyncio.get_running_loop()
        advanced_at = expected_at = loop.time()
        missing_before = len(download.missing)
        try:
            while download.missing:
                count()
                download.changed.clear()
                now = loop.time()
                for peer in sorted(self.sources - download.useless.keys()):
                    self._ask(download, peer, now)
                if len(download.missing) < missing_before:
                    missing_before = len(download.missing)
                    advanced_at = now
                if awaited := self._awaited(download, patient):
                    expected_at = now
                    if now - advanced_at >= STALL_S:
                        raise Stalled(f"nothing has arrived from {' or '.join(awaited)} for {stopwatch(STALL_S)}")
                elif self.sources or not patient or now - expected_at >= PATIENCE_S:
                    return
                with suppress(TimeoutError):
                    async with asyncio.timeout(min(OVERDUE_S, PATIENCE_S)):
                        await download.changed.wait()
                if download.error is not None:
                    raise download.error
                self._pause_silent(download, loop.time())
            count()
        finally:
            del self._downloads[download.name]

    def _awaited(self, download: Download, patient: bool) -> list[str]:
        """The sources that may still send a piece."""
        peers = {peer for by in download.asked.values() for peer in by}
        peers |= self.sources & download.stalled.keys()
        if download.is_weights:  # those that have lost their direct path, which iroh keeps looking for
            peers |= {peer for peer in self.sources - peers if download.arrivals[peer] and self._on_public_relay(peer)}
        if patient:
            peers |= self._cut_off
        awaited = sorted(peers - download.useless.keys())
        if download.mirror is not None and download.mirror.is_expected:
            awaited.append("the Hub")
        return awaited

    def _ask(self, download: Download, peer: Peer, now: float) -> None:
        """Fill the request window of `peer`."""
        if not download.has_room(peer, now) or (download.is_weights and self._on_public_relay(peer)):
            return
        while download.has_room(peer, now) and (number := download.next_for(peer, now)) is not None:
            download.asked[number][peer] = now
            self._begin(self._post(peer, Frame(Tag(ASK, 0, (download.name, number)))))

    def _pause_silent(self, download: Download, now: float) -> None:
        for peer in {peer for by in download.asked.values() for peer, at in by.items() if now - at > PATIENCE_S}:
            download.pause(peer, now)

    def _arrived(self, peer: Peer, name: str, number: int, body: Payload) -> None:
        """The answer to an expired request counts too: a slow link may need longer than `PATIENCE_S` for each."""
        self.received_bytes += sum(tensor.nbytes for tensor in body.tensors)
        download = self._downloads.get(name)
        if download is None or peer not in self.sources or peer in download.useless:
            return
        now = asyncio.get_running_loop().time()
        download.stalled.pop(peer, None)
        download.changed.set()
        for by in download.asked.values():  # it is alive: only silence counts
            if peer in by:
                by[peer] = now
        if number not in download.missing:
            return  # another source was faster
        download.arrivals[peer].append(now)
        if not body.tensors:
            download.lacks[peer].add(number)
            download.release(peer, number)
        elif hashlib.sha256(piece := view(flat_bytes(body.tensors[0]))).digest() != download.hashes[number]:
            download.useless[peer] = "sent something else"
            download.drop(peer)
        else:
            download.accept(number, piece)

    def _wake(self) -> None:
        for download in self._downloads.values():
            download.changed.set()

    # -------------------------------------------------------------------------------------------------- handing out

    async def _serve(self, peer: Peer, name: str, number: int) -> None:
        try:
            piece = await asyncio.to_thread(self._shelf.piece, name, number)
            tensors = (torch.frombuffer(bytearray(piece), dtype=torch.uint8),) if piece else ()
            await self._post(peer, Frame(Tag(GIVE, 0, (name, number)), Payload(tensors, len(piece))))
        finally:
            self._serving[peer].discard((name, number))

    async def _post(self, peer: Peer, frame: Frame) -> None:
        with suppress(PeerLost):  # reported through `lost`
            await self._give(peer, frame)

    def _begin(self, coro: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(coro, name="artifact piece")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


def _check_size(size: int, most: float) -> None:
    if size > most:
        hint = "free some space, or check the size with the host of the run"
        raise UserError(f"the files of this run take {spoken(size)}, and there is room for {spoken(most)}", hint=hint)


class Stalled(ShoalError):
    """No source of a download has sent a piece for `STALL_S`."""


class NoSource(PeerLost):
    """No member can supply a file. No single peer is at fault, so the message names none."""

    def __str__(self) -> str:
        return self.why


def _nobody(download: Download) -> PeerLost:
    refusals = download.useless | {peer: "does not have it" for peer, lacks in download.lacks.items() if lacks}
    peer, why = next(iter(refusals.items()), ("", ""))
    if not peer:
        return NoSource("", 0, f"every member has been gone for {PATIENCE_S:g} s; is the run still going?")
    more = f" ({len(refusals) - 1} more could not supply it either)" if len(refusals) > 1 else ""
    return PeerLost(peer, 0, f"was asked for a file of the run and {why}{more}")


def _finish(part: Path, path: Path) -> None:
    """Rename the complete `part` to `path`, unless another local process has already done so."""
    try:
        system.rename(part, path)
    except FileNotFoundError:
        if not path.exists():
            raise


def _there(path: Path, hashes: Sequence[bytes]) -> set[int]:
    """The pieces that an earlier download has left in `path`."""
    return {
        number
        for number, (piece, known) in enumerate(zip(pieces_of(path), hashes, strict=False))
        if hashlib.sha256(piece).digest() == known
    }
