"""Text about the members of a run with private data: how a dataset is split among them, their rounds and results."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import median

from shoal.core.private import Client
from shoal.job.data import Clients
from shoal.utils.text import nats, plural, printable

MOST_LISTED = 12
Results = Mapping[str, Mapping[str, float]]
"""Member → its held-out ``loss``, the ``weight`` (tokens or samples) evaluated, and any ``accuracy``."""


def client_lines(how: Clients, clients: Sequence[Client]) -> list[str]:
    """The overview of a split dataset."""
    ways = {"random": "at random", "shards": "into contiguous shards", "field": f"by the field {how.field!r}"}
    way = ways.get(how.by or "random", f"by label (Dirichlet, alpha = {how.alpha:g})")
    sizes, shown = sorted(client.training for client in clients), clients[:MOST_LISTED]
    width, digits = max(len(client.name) for client in shown), len(f"{sizes[-1]:,}")
    lines = [f"data: split {way} among {plural(len(clients), 'client')}"]
    for client in shown:
        groups = ", ".join(f"{printable(repr(name[:30]))} {share:.0%}" for name, share in client.commonest.items())
        counts = f"{client.training:>{digits},} to train on, {client.held_out:>{digits},} held out"
        lines.append(f"  {client.name:<{width}}  {counts}  {groups}".rstrip())
    if more := len(clients) - len(shown):
        lines.append(
            f"  and {more:,} more; all have {sizes[0]:,} to {sizes[-1]:,} to train on, median {median(sizes):,g}"
        )
    return lines


def result_lines(results: Results) -> list[str]:
    """A line for each member; of many, only for the best, the median and the worst."""
    names, remarks = sorted(results), dict[str, str]()
    if len(names) > MOST_LISTED:
        ranked = sorted(names, key=lambda name: results[name]["loss"])
        remarks = {ranked[0]: "best", ranked[len(ranked) // 2]: "median", ranked[-1]: "worst"}
    width, lines = max(map(len, names), default=0), list[str]()
    for name in remarks or names:
        result = results[name]
        accuracy = f", accuracy {result['accuracy']:.1%}" if "accuracy" in result else ""
        remark = f"  ({remarks[name]} of {len(names):,})" if remarks else ""
        lines.append(f"{name:<{width}}  held-out loss {nats(result['loss'])}{accuracy}{remark}")
    return lines


def round_lines(member_rounds: Mapping[str, int], rounds: int) -> list[str]:
    """How many of the run's `rounds` each member took part in; of many members, only for those with the fewest."""
    if not rounds:
        return []
    names = sorted(sorted(member_rounds, key=lambda name: member_rounds[name])[:MOST_LISTED])
    width = max(map(len, names), default=0)
    lines = [f"{name:<{width}}  took part in {member_rounds[name]:,} of {plural(rounds, 'round')}" for name in names]
    if more := len(member_rounds) - len(names):
        lines.append(f"and {more:,} more, each in at least {max(member_rounds[name] for name in names):,}")
    return lines
