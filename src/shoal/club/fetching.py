"""Downloads the weights that a member needs from the other members and the Hub at once."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from shoal.club import cache_space
from shoal.club.hub_mirror import HubMirror
from shoal.errors import ShoalError, UserError
from shoal.hub import pieces
from shoal.hub.transfer_rate import RateMeter
from shoal.models.partial import Copy, Extent, Wanted, restore
from shoal.runtime.loop.weights import WeightsUnavailable
from shoal.transport.peering.downloads import ON_PUBLIC_RELAY, Downloader, Progress, Stalled
from shoal.transport.peering.piece_requests import WINDOW
from shoal.utils.text import size

COMMIT_S = 2.0
"""Interval between commits of downloaded pieces, which bounds what a killed download loses."""
BACKGROUND_WINDOW = 2
"""Pieces that a prefetch requests from a member at a time. Few, so that they fill no router's queue."""
RETRY_S = 30.0
"""Interval between attempts to prefetch weights that no source had."""
SHOWN = 3


class Fetcher:
    """The `shoal.runtime.loop.weights.Weights` of a member.

    Args:
        tensors: the byte ranges of each parameter in the weight files.
        log: called as `World.event` after each download.
        kept: the run's folder from which the copy is restored if the cache is cleared.
    """

    def __init__(
        self,
        copy: Copy,
        tensors: Mapping[str, Sequence[Extent]],
        downloader: Downloader,
        log: Callable[..., Any] = lambda kind, **fields: None,
        kept: Path | None = None,
    ) -> None:
        self._kept = kept
        self._copy = copy
        self._tensors = tensors
        self._downloader = downloader
        self._log = log
        self._lock = asyncio.Lock()  # one download at a time
        self._to_prefetch: tuple[str, ...] = ()
        self._background: asyncio.Task[None] | None = None
        self._fetching = 0
        self.hub_bytes = 0

    def missing_bytes(self, parameters: Collection[str]) -> int:
        self._restore()
        return self._copy.bytes_of(self._copy.missing(self._extents(parameters)))

    def _restore(self) -> None:
        if self._kept is not None and not self._copy.folder.is_dir():
            restore(self._kept, self._copy.folder)

    async def fetch(self, parameters: Collection[str], progress: Progress) -> None:
        self._fetching += 1
        self.prefetch(self._to_prefetch)  # pauses the prefetch
        try:
            await self.download(self._extents(parameters), progress)
        finally:
            self._fetching -= 1
            self.prefetch(self._to_prefetch)

    def prefetch(self, parameters: Collection[str]) -> None:
        self._to_prefetch = tuple(parameters)
        if self._background is not None:
            self._background.cancel()
        if self._to_prefetch and not self._fetching:
            self._background = asyncio.get_running_loop().create_task(self._prefetch(), name="prefetch")

    async def download(
        self, extents: Sequence[Extent], progress: Progress, *, background: bool = False, patient: bool = False
    ) -> None:
        """Download `extents`; raises as `fetch`. With `patient`, also wait for members that are not connected."""
        async with self._lock:
            self._restore()
            wanted = self._copy.missing(extents)
            if not wanted:
                return
            total = self._copy.bytes_of(wanted)
            done = 0
            await asyncio.to_thread(cache_space.make_room, self._copy.folder, total)
            members_before = self._downloader.received_bytes
            hub_before = self.hub_bytes
            meter = RateMeter()
            why = ""
            self._downloader.is_prefetching = background

            def arrived(nbytes: int) -> None:
                nonlocal done
                done += nbytes
                self._downloader.status = meter.update(done, total, time.monotonic())
                progress(done, total)

            try:
                arrived(0)
                for name, numbers in wanted.items():
                    why = await self._download_file(name, numbers, arrived, background, patient) or why
                    patient = patient and bool(self._downloader.sources)
            except OSError as error:
                problem = f"weights cannot be stored: {error.strerror}"
                hint = "free some space, then join again"
                raise UserError(problem, file=str(self._copy.folder), hint=hint) from error
            finally:
                self._downloader.status = None
                hub = self.hub_bytes - hub_before
                if nbytes := self._downloader.received_bytes - members_before + hub:
                    self._log("fetched", bytes=nbytes, hub_bytes=hub, background=background)
            if wanted := self._copy.missing(extents):
                raise self._unavailable(wanted, extents, why)

    async def _download_file(
        self, name: str, numbers: Sequence[int], arrived: Callable[[int], None], background: bool, patient: bool
    ) -> str:
        """Returns why the Hub has failed, if it has. Raises `WeightsUnavailable` after too long a stall."""
        mirror = HubMirror(self._copy, name, is_reachable=self.hub_bytes > 0)
        artifact = self._copy.files[name]
        writer = await asyncio.to_thread(pieces.Writer, self._copy.folder / name, artifact.size)

        def put(number: int, piece: memoryview) -> None:
            writer.put(number, piece)
            arrived(len(piece))

        async def commit() -> None:
            with suppress(OSError):  # the last commit reports it
                while True:
                    await asyncio.sleep(COMMIT_S)
                    await asyncio.to_thread(writer.commit)

        committing = asyncio.create_task(commit(), name="commit pieces")
        try:
            window = BACKGROUND_WINDOW if background else WINDOW
            await self._downloader.fetch_pieces(
                artifact, numbers, put, mirror, window=window, patient=patient, count=lambda: arrived(0)
            )
        except Stalled as error:
            raise WeightsUnavailable(", and ".join(filter(None, (str(error), mirror.problem)))) from None
        finally:
            self.hub_bytes += mirror.received_bytes
            committing.cancel()
            await asyncio.to_thread(writer.commit)
        return mirror.problem

    async def _prefetch(self) -> None:
        """Download the requested parameters in order, as far as the disk's reserve allows."""
        with suppress(UserError, OSError):  # a full disk must not end the run
            while True:
                room = await asyncio.to_thread(cache_space.room_bytes, self._copy.folder)
                extents: list[Extent] = []
                for name, numbers in self._copy.missing(self._extents(self._to_prefetch)).items():
                    for number in numbers:
                        room -= pieces.PIECE_BYTES
                        if room >= 0:
                            extents.append((name, number * pieces.PIECE_BYTES, number * pieces.PIECE_BYTES + 1))
                with suppress(WeightsUnavailable):
                    return await self.download(extents, lambda done, of: None, background=True)
                await asyncio.sleep(RETRY_S)

    def _extents(self, parameters: Collection[str]) -> list[Extent]:
        return [extent for name in parameters for extent in self._tensors.get(name, ())]

    def _unavailable(self, wanted: Wanted, extents: Sequence[Extent], why: str) -> ShoalError:
        requested = {*extents}
        lacking = {name: {*numbers} for name, numbers in wanted.items()}

        def lacks(extent: Extent) -> bool:
            return extent in requested and not lacking.get(extent[0], set()).isdisjoint(pieces.covering(*extent[1:]))

        names = [name for name, ranges in self._tensors.items() if any(map(lacks, ranges))] or [*wanted]
        listed = ", ".join(names[:SHOWN])
        if len(names) > SHOWN:
            listed += f" and {len(names) - SHOWN} more"
        if relayed := self._downloader.relayed:
            remedy = "use a model that this machine can get from the Hub, a forwarded port or a relay of your own"
            return WeightsUnavailable(f"{min(relayed)} {ON_PUBLIC_RELAY}, and {why}; {remedy}")
        return WeightsUnavailable(f"no connected member has {size(self._copy.bytes_of(wanted))} of {listed}, and {why}")
