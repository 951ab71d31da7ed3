"""Computes a worker's time breakdown from its spans."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable

from shoal.core.world import Peer
from shoal.elastic.notices import NOTICE
from shoal.elastic.stages.replication import HEADER, SHARD, STORED
from shoal.elastic.transfers import kinds_of
from shoal.roster.time_breakdown import Spent
from shoal.runtime.loop.checkpointing import PROGRESS, WHOLE
from shoal.runtime.loop.membership import VERDICT
from shoal.runtime.loop.stopping import AFTER, ASK, AT, WHEN
from shoal.utils.intervals import Interval, common, length, union
from shoal.utils.trace import Span

BACKGROUND = frozenset(
    {AFTER, ASK, AT, WHEN, VERDICT, WHOLE, PROGRESS, HEADER, STORED, NOTICE, "metric", "eval", *kinds_of(SHARD)}
)
"""Kinds of messages that run in the background and never delay training; one waits from the start of the run to its
end. Their bytes count, their time does not."""

COMPUTING = ("compute", "update")
"""Lanes that count as computing."""


def spent(spans: Iterable[Span], window: Interval, steps: int) -> Spent:
    """One worker's mean step within `window`, which contains `steps` steps."""
    begin, end = window
    spans = [span for span in spans if span.stop > begin and span.start < end]
    computing = common(union((s.start, s.stop) for s in spans if s.lane in COMPUTING), [window])
    waits = defaultdict[Peer, list[Interval]](list)
    sent = Counter[Peer]()
    for s in spans:
        if s.lane == "wait" and s.name not in BACKGROUND:
            waits[s.args.get("from", "")].append((s.start, s.stop))
        elif "ring" in s.args:
            waits[""].append((s.start, s.stop))
        if s.lane == "send" and "to" in s.args and s.stop <= end:
            sent[str(s.args["to"])] += s.args.get("bytes", 0)
    waiting = {}
    for source, intervals in waits.items():
        alone = common(union(intervals), [window])
        waiting[source] = (length(alone) - length(common(alone, computing))) / steps
    return Spent(
        steps=steps,
        step_s=(end - begin) / steps,
        computing_s=length(computing) / steps,
        waiting_s=waiting,
        sent_bytes={peer: nbytes / steps for peer, nbytes in sent.items()},
    )
