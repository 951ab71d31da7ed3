"""What must hold after any schedule. Each check yields a line for everything that does not."""

from __future__ import annotations

import math
from collections.abc import Iterator
from itertools import combinations, pairwise

import torch

from elastic import invariants, materials, slow_members, spikes
from elastic.playing import Launch, Played
from elastic.schedules import ADAPTIVE, BATCH, DETECTION_S, MOST_STRIDE, SLOW, TIMING, Schedule
from shoal.core.state import checkpoint
from shoal.elastic.links import BURST_BYTES
from shoal.errors import Diverged, ShoalError, UserError
from shoal.runtime.worker import Report
from shoal.utils.trace import Event
from shoal.worlds.membership.newcomer_wait import DIAL_S

SLOWDOWN = 1.25
"""The most by which friends may lengthen the run of a member that could train alone."""
EXACT = ("all-reduce", "direct")
EQUAL = (ADAPTIVE, "all-reduce", "coded", "direct", "power", "shards", "integers")
"""Algorithms whose members hold the same parameters. Those that are not `APART` either share DiLoCo's outer state."""
APART = ("gossip", "local", "rounds", "estimates", "squeeze")
GOSSIP = ("gossip", "rounds", "local")
UNCOMPRESSED = ("all-reduce", "direct", "diloco", "streaming", "decoupled")
"""These and `GOSSIP` are the algorithms under which the mark of a sample changes only if that sample counts."""
EVALUATION_STEPS = 0.5 * materials.HELD_OUT / BATCH
"""The most that an evaluation adds to the step that it ends."""
CONNECTING_S = 1.0
TOLERANCE = 1e-9
"""In float64, which no lost or repeated sample passes."""
LAST_RISE = 0.01
"""The share by which a single process's last loss may rise too, depending on its samples and rates."""
LOSS_RESOLUTION = 1e-7
"""A cross-entropy in float32 cannot resolve less, and a long schedule takes it to a millionth."""


def problems(played: Played) -> list[str]:
    if played.ending is not None or played.schedule.layout == TIMING or has_given_up(played):
        return [*_exits(played)] or invariants.problems(played)
    if found := [*_exits(played), *_ending(played)]:
        return [*found, *_time(played)]
    checks = _same_model, _shared_state, _samples, _no_setback, _time, _no_needless_wait, invariants.problems
    return [problem for check in checks for problem in check(played)]


# ----------------------------------------------------------------------------------------------------------- the ending


def _exits(played: Played) -> Iterator[str]:
    schedule = played.schedule
    for launch in played.launches:
        if launch.ended >= played.limit_s:
            last = [report.fields["text"] for _, report in launch.reports if "text" in report.fields][-1:]
            yield f"hang: {launch.member} still runs at {played.limit_s:.0f} s; it last said {last}"
        elif has_given_up(played) and _follows_from_giving_up(played, launch):
            continue
        elif launch.error is not None and not (_came_too_late(played, launch) or _gave_up_joining(played, launch)):
            yield f"error: {launch.member} at {launch.ended:.1f} s: {launch.error!r}"
        elif launch.has_finished and launch.outcome.step != schedule.steps:
            yield f"ending: {launch.member} has finished at step {launch.outcome.step}"


def _given_up_at(played: Played) -> float:
    """When a member has first given up after a spike that keeps recurring; infinite if none has."""
    ends = [launch.ended for launch in played.launches if isinstance(launch.error, Diverged)]
    return min(ends, default=math.inf) if spikes.gives_up(played.schedule) else math.inf


def has_given_up(played: Played) -> bool:
    return _given_up_at(played) < math.inf


def _follows_from_giving_up(played: Played, launch: Launch) -> bool:
    """Whether it has given up too, or has been told that the others have gone, because it was not there then."""
    returns_at = played.schedule.returns_at(launch.member)
    was_away = returns_at is None or returns_at > _given_up_at(played) - 2 * played.schedule.step_s
    return isinstance(launch.error, Diverged) or (was_away and isinstance(launch.error, ShoalError))


def _ending(played: Played) -> Iterator[str]:
    schedule = played.schedule
    if not played.finishers:
        yield "ending: nobody has finished"
    for member in schedule.speeds:
        if _is_owed_the_model(played, member) and member not in played.finishers:
            yield f"ending: {member} lacks the final model"


def _is_in_time(played: Played, member: str) -> bool:
    """Whether it is there for good a few steps before the last."""
    returns_at = played.schedule.returns_at(member)
    return returns_at is not None and returns_at < last_step_at(played) - 2 * played.schedule.step_s


def _came_too_late(played: Played, launch: Launch) -> bool:
    """Whether its error only tells a member that has missed the end that the others have gone."""
    if played.ending is not None:
        is_lost = launch.member in played.ending.outcome.unreached or not launch.fields("start")
        return isinstance(launch.error, ShoalError) and is_lost and launch.ended > played.schedule.ended_at
    has_outlasted_run = launch.ended > last_step_at(played) and not _is_in_time(played, launch.member)
    return isinstance(launch.error, ShoalError) and has_outlasted_run and not _is_owed_the_model(played, launch.member)


def _gave_up_joining(played: Played, launch: Launch) -> bool:
    """Whether it was cut off before its admission, for longer than a newcomer waits, and was told to join again."""
    if played.schedule.of(launch.member, "exile"):
        return isinstance(launch.error, UserError) and not launch.fields("start")
    cuts = played.schedule.of(launch.member, "partition")
    was_cut_off = any(cut.at + DIAL_S <= launch.ended <= cut.until + 1 for cut in cuts)
    return isinstance(launch.error, UserError) and was_cut_off and not launch.reports


def _is_owed_the_model(played: Played, member: str) -> bool:
    """A slow link may be a reason to leave a friend without it, but never the host or a latecomer."""
    schedule = played.schedule
    if (launch := played.last_launch(member)) is not None and _gave_up_joining(played, launch):
        return False
    if member == schedule.host:
        return schedule.returns_at(member) is not None
    return member == schedule.latecomer or (_is_in_time(played, member) and not schedule.slow_bits)


def last_step_at(played: Played) -> float:
    """When the last step was first done; infinite if it never was."""
    return min(_last_steps(played).values(), default=float("inf"))


def _last_steps(played: Played) -> dict[str, float]:
    """Member → when it first completed the last step. An exile's are not the run's, nor is a spoilt one that a
    return has undone. A spike needs none if the members have refused its deltas."""
    counted = [event for event in played.events_of("broken-off") if event.fields["counts"]]
    events = [e for e in (*played.events_of("step"), *counted) if e.fields["step"] == played.schedule.steps - 1]
    if played.schedule.batch != BATCH:
        events += _last_strides(played)
    returns = max((event.fields["number"] for event in played.events_of("returned")), default=0)
    undone = [e for e in events if e.fields.get("is_spoilt") and e.fields["generation"] < returns]
    events = [e for e in events if not (played.schedule.of(e.peer, "exile") or e in undone)]
    return {event.peer: event.at for event in sorted(events, key=lambda event: -event.at)}


def _last_strides(played: Played) -> list[Event]:
    """The events of the local steps that cover the last step and some before it."""
    steps = played.schedule.steps
    finishers = {launch.member for launch in played.launches if steps in (f["step"] for f in launch.fields("step"))}
    finishers |= {event.peer for event in played.events_of("broken-off") if event.fields["step"] == steps}
    latest = {event.peer: event for event in played.events_of("step") if event.peer in finishers}
    return [event for event in latest.values() if event.fields["step"] >= steps - MOST_STRIDE]


def together(played: Played) -> list[str]:
    """The members that have finished, except friends that missed the end and did the remaining steps once more."""
    end = last_step_at(played) + played.schedule.step_s
    repeaters = {member for member, at in _last_steps(played).items() if at > end and not _is_in_time(played, member)}
    repeaters |= {member for exile in played.schedule.of_kind("exile") for member in exile.members}
    repeaters -= {played.schedule.anchor}
    return [member for member in played.finishers if member not in repeaters or _is_owed_the_model(played, member)]


# ------------------------------------------------------------------------------------------------------------ the model


def _has_partition(schedule: Schedule) -> bool:
    """Whether two groups of replicas may have trained apart, so that their models are averaged."""
    long = [event for event in schedule.events if event.kind == "partition" and event.seconds >= DETECTION_S]
    return schedule.layout == "replicas" and bool(long)


def _summed_exact_gradients(played: Played) -> bool:
    """Whether `adaptive` has chosen nothing else."""
    chosen = [event.fields["mixing"] for event in played.events_of("synchronisation")]
    return all(mixing.get("codec") == "none" and not mixing.get("late") for mixing in chosen)


def is_exact(played: Played) -> bool:
    """Whether the run must equal that of a single process."""
    return _has_exact_steps(played) and played.schedule.revised is None and played.schedule.spike is None


def _has_exact_steps(played: Played) -> bool:
    schedule = played.schedule
    if _has_partition(schedule) or schedule.slow_bits or (schedule.has_shards and schedule.layout != "pool"):
        return False
    if schedule.method == ADAPTIVE:
        return _summed_exact_gradients(played)
    return schedule.layout == "pool" or schedule.method in EXACT


def _distance(one: materials.Weights, other: materials.Weights) -> float:
    assert one.keys() == other.keys()
    return max(float((one[name] - other[name]).abs().max()) for name in one)


def _finished_apart(played: Played, one: str, other: str) -> bool:
    """Whether they are on two sides of a partitioned pool that each hold the model and take the last step, one of
    them before it heals."""
    cuts = [cut for cut in played.schedule.events if cut.kind == "partition" and played.schedule.layout == "pool"]
    last_steps = _last_steps(played)
    for cut in cuts:
        sides = {member in cut.members for member, at in last_steps.items() if cut.at < at}
        is_in_time = min(last_steps.values(), default=math.inf) < cut.until + CONNECTING_S
        if len(sides) == 2 and is_in_time and (one in cut.members) != (other in cut.members):
            return True
    return False


def _same_model(played: Played) -> Iterator[str]:
    """Members that have `_finished_apart` have summed in different orders, so only their exactness is checked."""
    for first, member in combinations(together(played), 2):
        if _finished_apart(played, first, member):
            continue
        if (distance := _distance(played.exports[first], played.exports[member])) != 0:
            yield f"model: the exports of {first} and {member} differ by {distance:.2g}"
    if not is_exact(played):
        return
    alone = materials.alone(played.schedule)
    for member, model in played.exports.items():
        if not (distance := _distance(model, alone.weights)) <= TOLERANCE:
            yield f"exactness: the export of {member} differs from a single process's by {distance:.2g}"
    losses = [launch.outcome.eval_loss for launch in played.finishers.values() if launch.outcome.eval_loss]
    if not losses or not all(abs(loss - alone.loss) <= TOLERANCE for loss in losses):
        yield f"exactness: the held-out losses are {losses}, and a single process's is {alone.loss}"


def _shared_state(played: Played) -> Iterator[str]:
    """Each replica that has finished has a last shard, and what its algorithm holds alike is alike in those."""
    schedule = played.schedule
    if schedule.layout == "pool":
        return
    prefixes = ("model/", "optimizer.") if schedule.method in EQUAL else ("mixing.diloco.",)
    if schedule.method == ADAPTIVE and not _summed_exact_gradients(played):
        prefixes = ("model/",)  # local steps have an optimizer each
    if schedule.method == ADAPTIVE and schedule.slow_bits and handed_over(played):
        prefixes = ("model/",)  # a slow hand-over sends only the weights
    shards = {}
    for member in together(played):
        stored = checkpoint.find(played.root / member / "checkpoints", schedule.steps)
        if member not in stored.shards:
            yield f"state: the last checkpoint of {member} lacks its shard"
            return
        tensors = checkpoint.read_shard(stored, member).tensors
        shards[member] = {key: tensor for key, tensor in tensors.items() if key.startswith(prefixes)}
    if handed_over(played) and schedule.method not in EQUAL:  # those that take part in it drop DiLoCo's outer state
        shards = {member: shard for member, shard in shards.items() if shard} or shards
    (first, alike), *others = shards.items()
    if bool(alike) == (schedule.method in APART) and not handed_over(played):
        yield f"state: {first} has {len(alike)} tensors that begin with {prefixes}"
    for member, shard in others:
        keys = alike.keys() | shard.keys()
        if unequal := [
            key for key in keys if key not in alike.keys() & shard.keys() or not torch.equal(alike[key], shard[key])
        ]:
            yield f"state: {first} and {member} differ in {len(unequal)} tensors, such as {min(unequal)}"


def handed_over(played: Played) -> list[str]:
    """The members that have the final model although they did not take the last step."""
    return [member for member in together(played) if member not in _last_steps(played)]


def _samples(played: Played) -> Iterator[str]:
    """The model has learnt from as many samples as its steps had, less those that it reports as drawn again. No further
    ones are read, unless members have trained apart on their own blocks of a sharded corpus, all of which count."""
    schedule = played.schedule
    total = schedule.steps * schedule.batch
    again = max(played.finishers[member].outcome.again for member in together(played))
    may_read_more = schedule.has_shards and schedule.layout != "pool" and invariants.have_trained_apart(played)
    most = spikes.lengthening(schedule) * total
    is_scattered = schedule.has_shards and most > total  # a return leads into the next pass, whose blocks are leased
    extent = len(played.drawn) - 1 if is_scattered else max(played.drawn)
    if len(played.drawn) < total - again or (extent >= most and not may_read_more):
        yield f"samples: {len(played.drawn)} were read, up to number {max(played.drawn)}, of {total} less {again}"
    if _marks_are_reliable(played):
        marked = int(played.exports[together(played)[0]][materials.MARKS].count_nonzero())
        if marked < total - again:
            yield f"samples: the model has learnt from {marked}, and not from {total} less {again}"


def _marks_are_reliable(played: Played) -> bool:
    """Gossip counts work as kept once a neighbour has it, so it may be lost unnoticed if two members go."""
    schedule = played.schedule
    if schedule.method == ADAPTIVE:
        return _summed_exact_gradients(played)
    if schedule.method in GOSSIP:
        return sum(not schedule.stays(member) for member in schedule.speeds) <= 1
    return schedule.method in UNCOMPRESSED


def _no_setback(played: Played) -> Iterator[str]:
    """The held-out loss falls from each evaluation to the next, unless the sides of a partition are averaged.

    Where replicas stay `APART`, it is the loss of their mean, which a member that goes takes its part of. A
    faulty member's deltas count within their bounds.
    """
    schedule = played.schedule
    if _has_partition(schedule) or schedule.defects:
        return
    launch = played.last_launch(schedule.anchor)
    missed = _missed_sparse_rounds(played)
    if is_exact(played):  # its last loss is compared with a single process's, which may rise a little
        missed.add(schedule.steps)
    losses = {step: loss for step, loss in launch.held_out_losses.items() if step not in missed}
    departures = [fields["step"] for fields in launch.fields("members") if fields["left"] and schedule.method in APART]
    for (before, low), (after, high) in pairwise(sorted(losses.items())):
        noise = LAST_RISE * low if after == schedule.steps and _has_exact_steps(played) else 0.0
        if high > low + noise + LOSS_RESOLUTION and not any(before <= step <= after for step in departures):
            yield f"setback: the held-out loss rises from {low:.4f} at step {before} to {high:.4f} at step {after}"


def _missed_sparse_rounds(played: Played) -> set[int]:
    """The steps done when a failure has prevented an outer step. The replicas then have all their local progress, most
    of which a sparse outer step defers, so that it raises the loss even without a fault."""
    if played.schedule.method != "sparse":
        return set()
    return {event.fields["step"] + 1 for event in played.events_of("broken-off") if event.fields["counts"]}


# ------------------------------------------------------------------------------------------------------------- the time


def allowed_s(schedule: Schedule) -> tuple[float, str]:
    """By when the last step must be done, and the member that sets this bound. It is the best of those that stay; one
    that joins later must also wait for a step of the host, and for the weights."""
    alone = materials.alone(schedule)
    weights_s = 4 * alone.parameters / materials.uplink_bytes_per_s(schedule)
    bounds = []
    for member, speed in schedule.speeds.items():
        if schedule.stays(member) and (schedule.slow is None or member != schedule.slow.member):
            ready_at = schedule.ready_at(member) + (weights_s if schedule.arrival(member) else 0.0)
            ready_at += slow_members.allowance_s(schedule) + _lapses_s(schedule)
            bounds.append((ready_at + SLOWDOWN * spikes.lengthening(schedule) * alone.seconds / speed, member))
    return min(bounds)


def _lapses_s(schedule: Schedule) -> float:
    """Replicas with a named algorithm cannot leave out a member that keeps failing. Each lapse may undo a step."""
    if schedule.layout == "pool" or schedule.method == ADAPTIVE:
        return 0.0
    return schedule.step_s * sum(event.count for event in schedule.of_kind("lapses"))


def _time(played: Played) -> Iterator[str]:
    """The last step is done in time. Whoever is there has the result after one further transfer to each receiver."""
    schedule = played.schedule
    bound_s, member = allowed_s(schedule)
    if last_step_at(played) > bound_s:
        yield f"time: the last step is done at {last_step_at(played):.0f} s, and {member} allows {bound_s:.0f} s"
        return
    transfers_s = max(1, len(handed_over(played))) * materials.transfer_s(schedule)
    if schedule.of_kind(*SLOW):  # one that returns measures it in both directions
        transfers_s += 2 * BURST_BYTES[1] / materials.slow_path_bytes_per_s(schedule)
    for member in together(played):
        launch = played.finishers[member]
        returns_at = schedule.returns_at(member) or 0.0
        own_step_s = schedule.own_step_s(member)  # one that wakes may have begun a step alone
        if any(at > returns_at and _is_earlier_evaluation(report, schedule) for at, report in launch.reports):
            own_step_s *= 1 + EVALUATION_STEPS
        due = max(bound_s, returns_at + own_step_s + 2 * DETECTION_S) + transfers_s
        launches = [each for each in played.launches if each.member == member]  # `shoal end` may follow the result
        saved_at = min(at for each in launches for at in each.results_at(schedule.steps))
        if saved_at > due:
            yield f"time: {member} has the result at {saved_at:.0f} s instead of {due:.0f} s"


def _no_needless_wait(played: Played) -> Iterator[str]:
    """Nobody who can hear of it goes on keeping the result once the host has it."""
    schedule = played.schedule
    if schedule.latecomer is not None or (host := played.finishers.get(schedule.host)) is None:
        return
    due = host.ended + schedule.step_s + len(handed_over(played)) * materials.transfer_s(schedule)
    for member in together(played):
        can_know = _is_in_time(played, member) and not _finished_apart(played, schedule.host, member)
        if (ended := played.finishers[member].ended) > due and can_know:
            yield f"time: {member} ends at {ended:.0f} s, and the host at {host.ended:.0f} s"


def _is_earlier_evaluation(report: Report, schedule: Schedule) -> bool:
    return report.kind == "eval" and report.fields["step"] < schedule.steps


# ---------------------------------------------------------------------------------------------------- what has occurred


def ingredients(played: Played) -> set[str]:
    """What the run has met with. An event counts only if it came before the last step was done."""
    schedule = played.schedule
    end = last_step_at(played)
    events = [event for event in schedule.events if event.at < end]
    choices = [event.fields for event in played.events_of("synchronisation")]
    is_finished = schedule.layout != TIMING and played.ending is None and not has_given_up(played)
    bound_member = allowed_s(schedule)[1] if is_finished else None
    returned = [event.fields for event in played.events_of("returned")]
    found = {
        _size(len(schedule.speeds)): True,
        "faulty minority": bool(schedule.defects),
        "half of the workers faulty": invariants.sound_until(played) < schedule.steps,
        "two faulty members": len(schedule.defects) > 1,
        "faulty member set aside": bool(invariants.set_aside(played)),
        "slow update": schedule.slow is not None and schedule.slow.label == "update",
        "unreported slowness": schedule.slow is not None and schedule.slow.label != "update",
        "strides": any(sum(each["shares"].values()) > schedule.batch for each in choices),
        "shards": bool(played.events_of("shards")),
        "full disk": any(disk.has_made_room for disk in played.disks.values()),
        "full disk of an origin": any(disk.has_made_room and disk.is_origin for disk in played.disks.values()),
        "revision": bool(played.events_of("revised")),
        "revision that was missed": any(
            event.fields["step"] > played.events_of("revised")[0].fields["step"] + 2
            for event in played.events_of("revised")
        ),
        "spike of the loss": bool(returned) and schedule.spike is not None and schedule.spike.is_finite,
        "spike of NaN": bool(returned) and schedule.spike is not None and not schedule.spike.is_finite,
        "spike that recurs": any(each["number"] > 1 for each in returned),
        "spike that ends the run": has_given_up(played),
        "return to a checkpoint": any(each["to"] for each in returned),
        "return to step 0": any(not each["to"] for each in returned),
        "return that was missed": spikes.was_missed(played),
        "ended by the host": played.ending is not None,
        "ended by a host that had left": played.ending is not None and played.ending.began == schedule.ended_at,
        "finished apart": any(map(invariants.says_it_is_apart, played.finishers.values())),
        "weak host": schedule.has_weak_host,
        "staggered arrivals": sum(event.kind == "join" for event in events) > 1,
        "sleeping host": any(event.kind == "sleep" and schedule.host in event.members for event in events),
        "host asleep at the end": any(event.at < end < event.until for event in schedule.of(schedule.host, "sleep")),
        "routers": bool(schedule.redial_s),
        "call to a returning host": bool(schedule.redial_s and schedule.of(schedule.host, "relaunch")),
        "hand-over": bool(handed_over(played)),
        "latecomer": schedule.latecomer is not None,
        "200 epochs or more": played.epochs >= 200,
        "slow links": bool(schedule.slow_bits),
        "streamed deltas": any("period" in e.fields["mixing"] for e in played.events_of("synchronisation"))
        and schedule.method == ADAPTIVE,
        "owners of deltas": _has_owners(played),
        "outer momentum": schedule.method == ADAPTIVE
        and any(e.fields["mixing"].get("momentum") for e in played.events_of("synchronisation")),
        "equal to one process": is_finished and is_exact(played),
        "time of a founder": is_finished and not schedule.arrival(bound_member),
        "time of a joiner": is_finished and bool(schedule.arrival(bound_member)),
    }
    return {event.kind for event in events} | {name for name, occurred in found.items() if occurred}


def _size(members: int) -> str:
    if members <= 6:
        return f"{members} members"
    return "7 to 16 members" if members <= 16 else "17 to 31 members" if members < 32 else "32 members"


def _has_owners(played: Played) -> bool:
    """Whether three or more workers have streamed deltas, and so in two hops."""
    choices = [event.fields for event in played.events_of("synchronisation")]
    streams = ["period" in each["mixing"] and sum(map(bool, each["shares"].values())) > 2 for each in choices]
    return played.schedule.method == ADAPTIVE and any(streams)
