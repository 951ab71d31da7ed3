"""Tells the user why a pool has changed its plan for the same members."""

from __future__ import annotations

import math

from shoal.core.link_codecs import lossy_activation_codecs
from shoal.core.plan import Plan
from shoal.elastic.lapses import Intervals, lapses_per_s
from shoal.elastic.stages.placement import Placement, layers_of
from shoal.elastic.stages.repricing import changed_links
from shoal.elastic.stages.stage_links import BANDWIDTH_ERROR
from shoal.utils.units import show_latency


def describe(before: Placement, after: Placement) -> str:
    """A sentence on the change of links or speeds and its effects on the plan; empty if there is no change or no
    effect."""
    cause = _link_change(before, after) or _speed_change(before, after)
    effects = _effects(before.plan, after.plan)
    return f"{cause}, so {' and '.join(effects)}" if cause and effects else ""


def describe_lapses(plan: Plan, lapses: Intervals) -> str:
    """Names the members that `plan` leaves out, and that would make failures more frequent."""
    rate = lapses_per_s(lapses, plan.peers)
    idle = [peer for peer in lapses if peer not in plan.peers and lapses_per_s(lapses, [*plan.peers, peer]) > rate]
    return f"the connection to {', '.join(idle)} keeps failing, so training goes on without it" if idle else ""


def _link_change(before: Placement, after: Placement) -> str:
    """A description of the link whose bandwidth has changed most; empty if no link has changed."""

    def megabits(placement: Placement, ends: tuple[str, str]) -> float:
        return 8e-6 * placement.cluster.link(*ends).bandwidth_bytes_per_s

    changed = changed_links(before.cluster, after.cluster) if before.is_measured else []
    if not changed:
        return ""
    ends = max(changed, key=lambda ends: abs(math.log(megabits(after, ends) / megabits(before, ends))))
    link = f"the link from {ends[0]} to {ends[1]}"
    old = megabits(before, ends)
    new = megabits(after, ends)
    if max(old, new) <= BANDWIDTH_ERROR * min(old, new):
        return f"{link} now has a latency of {show_latency(after.cluster.link(*ends).latency_s)}"
    return f"{link} now carries {new:.3g} Mbit/s instead of {old:.3g}"


def _speed_change(before: Placement, after: Placement) -> str:
    present = [peer for peer in before.plan.peers if peer in after.cluster.peers]
    factors = {peer: after.cluster.device(peer).flops / before.cluster.device(peer).flops for peer in present}
    if len({*factors.values()}) < 2:
        return ""
    slowest = min(factors, key=lambda peer: factors[peer])
    ratio = max(factors.values()) / factors[slowest]
    return f"compared with the others, {slowest} takes {ratio:.2g} times as long as planned"


def _effects(before: Plan, after: Plan) -> list[str]:
    effects: list[str] = []
    if idle := [peer for peer in before.peers if peer not in after.peers]:
        effects.append(f"training goes on without {', '.join(idle)}")
    if added := [peer for peer in after.peers if peer not in before.peers]:
        effects.append(f"training goes on with {', '.join(added)}")
    if not effects and any(layers_of(before, peer) != layers_of(after, peer) for peer in after.peers):
        effects.append("layers move")
    if not effects and before.shares != after.shares:
        effects.append("the batch is divided anew")
    codecs = lossy_activation_codecs(after)
    if len(after.routes) < len(after.peers) and after.codecs != before.codecs:
        effects.append(f"activations are sent as {', '.join(codecs)}" if codecs else "activations are sent exactly")
    return effects
