"""What a worker spent its time on in some steps, from its spans."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable

from shoal.core.world import Peer
from shoal.runtime.launch.time_breakdown import Spent
from shoal.runtime.worker.checkpointing import WHOLE
from shoal.runtime.worker.stopping import AFTER, ASK, AT, WHEN
from shoal.utils.intervals import Interval, common, length, union
from shoal.utils.trace import Span

BESIDE = frozenset({AFTER, ASK, AT, WHEN, WHOLE, "shard-written", "metric", "eval"})
"""Messages of the worker's own protocols, which run beside training and hold nothing up: one waits for the end of the
run from its beginning. Their bytes count, their time does not. Recorded runs may hold "shard-written", too."""

PASSES = ("compute", "update")


def spent(spans: Iterable[Span], window: Interval, steps: int) -> Spent:
    """Of the spans of one worker, what lies within the `window`, which so many `steps` took."""
    begin, end = window
    spans = [span for span in spans if span.stop > begin and span.start < end]
    computing = common(union((s.start, s.stop) for s in spans if s.lane in PASSES), [window])
    waits, sent = defaultdict[Peer, list[Interval]](list), Counter[Peer]()
    for s in spans:
        if s.lane == "wait" and s.name not in BESIDE:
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
