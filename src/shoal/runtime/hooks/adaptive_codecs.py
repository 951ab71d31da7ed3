"""Re-selects a pipeline's activation codecs periodically, from measured link speeds.

Every device times its own sends. The first device gathers the timings, applies the policy to all links at once (a
link's compression depends on its speed relative to the slowest) and broadcasts the result. Messages name their codec,
so devices need not switch at the same moment.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from shoal import compress
from shoal.compress import Codec, Reestimate
from shoal.core import link_codecs
from shoal.core.decisions import decide_at_leader
from shoal.core.world import Peer, Tag
from shoal.errors import BadMessage
from shoal.runtime.step.trainer import StepHook, Trainer
from shoal.runtime.step.wire import TeamCollectives

CODECS = "codecs"
LEAST_BYTES = 4096
"""A shorter message says more about latency than about the link's rate."""


class CodecAdapter(StepHook):
    """Adapts the codecs of one peer's outgoing links.

    Args:
        every: steps between two selections.
    """

    def __init__(self, trainer: Trainer, every: int) -> None:
        pipeline = trainer.pipeline
        world = pipeline.world
        route = pipeline.route
        pipeline.collectives = TeamCollectives(route, None)  # any link may come to be compressed
        self._world = world
        self._route = route
        self._wire = pipeline.wire
        self._every = every
        self._policy = link_codecs.policy(pipeline.job)
        self._all = route.link_bytes(min(trainer.plan.micro, route.share))
        outgoing = {link: float(n) for link, n in self._all.items() if link[0] == world.me}
        planned = {link: n / world.link(link[1]).bandwidth_bytes_per_s for link, n in outgoing.items()}
        self._seen = Reestimate.start(planned, outgoing)

    def sent(self, to: Peer, nbytes: int, seconds: float) -> None:
        link = (self._world.me, to)
        if nbytes >= LEAST_BYTES and seconds > 0 and link in self._seen.nbytes:
            self._seen = self._seen.observe(link, nbytes, seconds)

    async def after_passes(self, t: int, samples: float, clock: Sequence[float]) -> None:
        if (t + 1) % self._every or not self._world.numeric or len(self._route.devices) < 2:
            return
        report = {"seconds": {to: seconds for (_, to), seconds in self._seen.dense_s().items()}}
        choice = await decide_at_leader(
            self._world, self._route.devices, Tag(CODECS, t), report, partial(self._choose, t)
        )
        for link, codec in _codecs(choice, self._route.devices[0], t).items():
            source, _, to = link.partition(">")
            if source == self._world.me:
                self._wire.codecs[to] = codec

    def _choose(self, t: int, reports: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
        """Choose the codec of every link from the devices' timings."""
        seconds = {
            (peer, to): value
            for peer, report in zip(self._route.devices, reports, strict=True)
            for to, value in _seconds(report, peer, t).items()
            if (peer, to) in self._all
        }
        names = {">".join(link): codec.name for link, codec in self._policy(seconds, self._all).items()}
        self._world.event("codecs", step=t, codecs=names)
        return {"codecs": names}


def _seconds(report: Mapping[str, Any], peer: Peer, t: int) -> dict[Peer, float]:
    raw = report.get("seconds")
    if not isinstance(raw, dict) or not all(isinstance(v, float | int) and 0 <= v < 1e9 for v in raw.values()):
        raise BadMessage(peer, t, f"{CODECS}: not readable")
    return {str(to): float(value) for to, value in raw.items()}


def _codecs(report: Mapping[str, Any], peer: Peer, t: int) -> dict[str, Codec]:
    raw = report.get("codecs")
    try:
        if isinstance(raw, dict) and all(isinstance(v, str) for v in raw.values()):
            return {link: compress.parse(name) for link, name in raw.items()}
    except ValueError as error:
        raise BadMessage(peer, t, f"{CODECS}: {error}") from error
    raise BadMessage(peer, t, f"{CODECS}: not readable")
