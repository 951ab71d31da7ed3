"""How a worker gets the pretrained weights of its stages onto its disk. The launcher supplies the implementation."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Protocol

from shoal.core.world import World
from shoal.errors import ShoalError
from shoal.hub.transfer_rate import DownloadStatus, RateMeter

PROGRESS_S = 3.0
POLL_S = 0.1


class WeightsUnavailable(ShoalError):
    """No connected member has some of the weights, and the Hub does not provide them. A later fetch may succeed."""


class Weights(Protocol):
    """`parameters` are names of parameters of the job's skeleton. Adapters and unknown names cost nothing."""

    def missing_bytes(self, parameters: Collection[str]) -> int:
        """What `fetch` would still download. Does not use the network."""
        ...

    async def fetch(self, parameters: Collection[str], progress: Callable[[int, int], None]) -> None:
        """Download what is missing. It may be cancelled; what has arrived is kept.

        Args:
            progress: called with the bytes downloaded so far and the total.

        Raises:
            WeightsUnavailable: no source has some of them; the message names them.
            UserError: the disk is too small.
        """
        ...

    def prefetch(self, parameters: Collection[str]) -> None:
        """Download these in the background while no `fetch` is running. Replaces the previous request."""
        ...


class LocalWeights:
    """All weights are already on this machine, or the model has none."""

    def missing_bytes(self, parameters: Collection[str]) -> int:
        return 0

    async def fetch(self, parameters: Collection[str], progress: Callable[[int, int], None]) -> None:
        return None

    def prefetch(self, parameters: Collection[str]) -> None:
        return None


async def download(
    world: World,
    weights: Weights,
    parameters: Collection[str],
    progress: Callable[[DownloadStatus], None],
    should_stop: Callable[[], bool],
) -> str:
    """Fetch `parameters`, with `progress` every `PROGRESS_S`. Returns why they are not all there, or nothing."""
    told_at = world.now()
    meter = RateMeter()
    if not weights.missing_bytes(parameters):
        return ""

    def now_and_then(done: int, total: int) -> None:
        nonlocal told_at
        status = meter.update(done, total, world.now())
        if world.now() >= told_at + PROGRESS_S:
            told_at = world.now()
            progress(status)

    async def fetch() -> str:
        try:
            await weights.fetch(parameters, now_and_then)
        except WeightsUnavailable as error:
            return str(error)
        return ""

    task = world.spawn(fetch(), "download")
    while not task.done():
        if should_stop():
            task.cancel()
            return f"{world.me} is leaving"
        await world.sleep(POLL_S)
    return task.result()
