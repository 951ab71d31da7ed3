"""Tells the user what the `Tuner` has chosen, and why."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import permutations
from statistics import median

from shoal.core.world import Peer
from shoal.elastic.lapses import lapses_per_s
from shoal.elastic.replicas.choice import Choice
from shoal.elastic.replicas.tuning import Tuner
from shoal.mixing.deltas.group_rule import MOST_STRIDE, SMALLEST_GROUP
from shoal.mixing.pricing.explanation import explanation
from shoal.mixing.pricing.prices import GRADIENTS
from shoal.mixing.pricing.subsets import MEMBER
from shoal.utils.text import MOST_NAMES, clock, names, plural

ONE_SIDED = 2.0
"""A link is slow in only one direction if the other is this many times as fast."""
SLOW = 2.0
"""A link or an update is slow if the workers' are this many times as fast."""
FREE_LINKS = 1000.0
LOSS_OF_MORE = ", and a larger batch would need more of them for the same loss"


def describe(tuner: Tuner, choice: Choice) -> str:
    """The choice and its reason; empty where there is nothing to say."""
    shares = {peer: choice.shares[peer] for peer in choice.workers}
    parts = [] if choice.options is None or len(choice.shares) == 1 else [_method(tuner, choice)]
    if choice.stride > 1:
        parts.append(f"the group takes {sum(shares.values())} samples at once, instead of the job's {tuner.batch}")
    if max(shares.values()) > min(shares.values()) + 1:
        parts.append(f"samples per step follow measured speed: {_shares(shares)}")
    if waiting := sorted(tuner.without_data - shares.keys()):
        parts.append(f"no samples for {names(waiting)} until the first shards of the corpus have arrived there")
    idle = [peer for peer in tuner.speeds if peer not in shares and peer not in waiting]
    if late := [peer for peer in idle if tuner.delay_s([peer])]:
        until = min(tuner.delays[peer].until for peer in late)
        delay = f"each step took {clock(tuner.delay_s(late))} longer than predicted"
        parts.append(f"no samples for {names(late)} until step {until:,}, if that makes the run faster: {delay}")
    idle = [peer for peer in idle if peer not in late]
    if slow_links := _links_that_exclude(tuner, choice, idle):
        first, *others = slow_links.values()
        link = f"links such as {first}" if others else first
        parts.append(f"no samples for {names(slow_links)}, since the others would wait for {link}")
    if idle := [peer for peer in idle if peer not in slow_links]:
        reason = _idle_reason(tuner, choice, max(idle, key=tuner.speed_of))
        parts.append(f"no samples for {names(idle)}, since that would not make the run faster: {reason}")
    return "; ".join(parts)


def _shares(shares: Mapping[Peer, int]) -> str:
    """Of many workers, only the extremes."""
    if len(shares) <= MOST_NAMES:
        return ", ".join(f"{peer} {share}" for peer, share in shares.items())
    least, *_, most = sorted(shares, key=lambda peer: shares[peer])
    return f"from {shares[least]} for {least} to {shares[most]} for {most}, among {len(shares)} workers"


def _links_that_exclude(tuner: Tuner, choice: Choice, idle: Sequence[Peer]) -> dict[Peer, str]:
    """Each `idle` member that would train if its uplink or downlink were like the workers' → a name for that link.

    In a large group only two senders measure a member's downlink, so two slow incoming links are taken to show it.
    """
    workers = choice.workers
    if not idle or len(workers) < 2:
        return {}
    usual = median(tuner.links[sender][receiver][1] for sender, receiver in permutations(workers, 2))
    slow_links = {}
    for peer in idle:
        uplink = max(tuner.links[peer][worker][1] for worker in workers)
        _, downlink, *_ = sorted(tuner.links[worker][peer][1] for worker in workers)
        if SLOW * min(uplink, downlink) < usual:
            kind = "uplink" if uplink <= downlink else "downlink"
            slow_links[peer] = f"{_owner(tuner, peer)} {kind} of {_mbit_per_s(min(uplink, downlink))}"
    if not slow_links:
        return {}
    links = {sender: dict(near) for sender, near in tuner.links.items()}
    for sender, receiver in permutations(tuner.speeds, 2):
        if sender in slow_links or receiver in slow_links:
            links[sender][receiver] = links[sender][receiver][0], usual
    hired = replace(tuner, links=links, present=None).choose().workers
    return {peer: name for peer, name in slow_links.items() if peer in hired}


def _idle_reason(tuner: Tuner, choice: Choice, idle: Peer) -> str:
    workers = choice.workers
    batch = sum(choice.shares.values())
    if tuner.update_s(idle) > max(choice.compute_s / SLOW, SLOW * max(map(tuner.update_s, workers))):
        update_s = clock(tuner.update_s(idle))
        return (
            f"{idle} takes {update_s} for the optimizer's update, and the others {clock(choice.compute_s)} for the step"
        )
    if _is_limited_by_batch(tuner, choice):
        return f"a step has only {plural(batch, 'sample')}, since batch.size is fixed; set batch.adjustable = true"
    if len(workers) >= batch:
        return f"a step has only {plural(batch, 'sample')}" + (LOSS_OF_MORE if tuner.most_stride > 1 else "")
    saved_s = choice.compute_s - tuner.compute_s(tuner.balanced_shares([*workers, idle], choice.stride))
    if saved_s <= (MEMBER - 1) * choice.compute_s:
        if tuner.seconds(idle, 1) < choice.compute_s / MEMBER:
            return f"one more member would not shorten the longest share of a step's {plural(batch, 'sample')}"
        one_s = clock(tuner.seconds(idle, 1))
        return f"{idle} takes {one_s} for one sample, and the others {clock(choice.compute_s)} for the step"
    if lapses_per_s(tuner.lapses, [*workers, idle]) > lapses_per_s(tuner.lapses, workers):
        return f"the connection to {idle} keeps failing; it is tried again once it has been steady for a while"
    if idle in replace(tuner, steps=math.inf).choose().workers:
        return f"the last {plural(int(tuner.steps), 'step')} would not repay adding it"
    if len(workers) >= SMALLEST_GROUP and idle not in tuner.with_bandwidths(FREE_LINKS).choose().workers:
        return "a larger group would need more steps for the same loss"
    return f"{idle} would save {clock(saved_s)} of a step, and {_slow_link(tuner, workers, idle)} costs more"


def _is_limited_by_batch(tuner: Tuner, choice: Choice) -> bool:
    """Whether more members would train if the job let its batch grow."""
    if not tuner.follows_rule or tuner.most_stride > 1 or len(tuner.speeds) < SMALLEST_GROUP:
        return False
    freed = replace(tuner, most_stride=MOST_STRIDE).choose()
    return freed.stride > 1 and len(freed.workers) > len(choice.workers)


def _slow_link(tuner: Tuner, workers: Sequence[Peer], idle: Peer) -> str:
    """What keeps `idle` from working with `workers`. If only one direction is slow, that is its sender's uplink."""
    outgoing = max(tuner.links[idle][peer][1] for peer in workers)
    incoming = max(tuner.links[peer][idle][1] for peer in workers)
    speed = _mbit_per_s(min(outgoing, incoming))
    if ONE_SIDED * outgoing < incoming:
        return f"{_owner(tuner, idle)} uplink of {speed}"
    if ONE_SIDED * incoming < outgoing and len(workers) == 1:
        return f"{_owner(tuner, workers[0])} uplink of {speed}"
    return f"its link of {speed}"


def _mbit_per_s(bytes_per_s: float) -> str:
    return f"{8e-6 * bytes_per_s:.3g} Mbit/s"


def _owner(tuner: Tuner, peer: Peer) -> str:
    return "the host's" if peer == tuner.holders.host else f"{peer}'s"


def _method(tuner: Tuner, choice: Choice) -> str:
    method = choice.method
    rivals: dict[str, float] = {}
    if not method.is_exact and choice.stride == 1:
        group = tuner.group(choice.shares)
        exact = (each for each in GRADIENTS if each.is_exact and each.is_elastic)
        rivals["with exact gradients"] = min(each.step_s(group) for each in exact)
    return explanation(
        f"synchronisation: {method.description}",
        step_s=choice.step_s,
        compute_s=choice.compute_s,
        steps=1 / choice.progress,
        rivals=rivals,
    )
