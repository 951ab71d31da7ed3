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
from shoal.compress import Codec, Policy, Reestimate
from shoal.core.decisions import decide_at_leader
from shoal.core.plan import Route
from shoal.core.world import Peer, Tag, World
from shoal.errors import BadMessage
from shoal.runtime.step.wire import Wire

CODECS = "codecs"
LEAST_BYTES = 4096
"""A shorter message says more about latency than about the link's rate."""


class CodecAdapter:
    """Adapts the codecs of one peer's outgoing links.

    Args:
        samples: micro-batch size.
        policy: chooses the codecs.
        every: steps between two selections.
    """

    def __init__(self, world: World, route: Route, wire: Wire, *, samples: int, policy: Policy, every: int) -> None:
        self._world, self._route, self._wire, self._every = world, route, wire, every
        self._policy = policy
        self._all = route.link_bytes(samples)
        mine = {link: float(n) for link, n in self._all.items() if link[0] == world.me}
        planned = {link: n / world.link(link[1]).bandwidth_bytes_per_s for link, n in mine.items()}
        self._seen = Reestimate.start(planned, mine)

    def observe(self, to: Peer, nbytes: int, seconds: float) -> None:
        """Record the send time of one message."""
        link = (self._world.me, to)
        if nbytes >= LEAST_BYTES and seconds > 0 and link in self._seen.nbytes:
            self._seen = self._seen.observe(link, nbytes, seconds)

    async def after(self, t: int) -> None:
        """Step `t` is done."""
        if (t + 1) % self._every or not self._world.numeric or len(self._route.devices) < 2:
            return
        mine = {"seconds": {to: seconds for (_, to), seconds in self._seen.dense_s().items()}}
        told = await decide_at_leader(self._world, self._route.devices, Tag(CODECS, t), mine, partial(self._choose, t))
        for link, codec in _codecs(told, self._route.devices[0], t).items():
            src, _, to = link.partition(">")
            if src == self._world.me:
                self._wire.codecs[to] = codec

    def _choose(self, t: int, told: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
        """Choose the codec of every link from the devices' timings."""
        seconds = {
            (peer, to): value
            for peer, report in zip(self._route.devices, told, strict=True)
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
