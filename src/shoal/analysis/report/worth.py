"""The prediction of what friends are worth, as text."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby

from shoal.analysis.predict.worth import Member, Worth
from shoal.analysis.report.speed_up import range_text, unmeasured_text
from shoal.cluster.cards import LAUNCH_S, MOST_CARDS
from shoal.cluster.cluster import OTHER_BELOW
from shoal.elastic.decision import Role
from shoal.mixing.pricing.loss_costs import price_range, worth_range
from shoal.preparation.holding import QUANTISED
from shoal.utils.text import clock, clock_or_days, plural, size

CAVEAT = "predicted from published card speeds, not measured; without downloads, joins and evaluations"
ASSUMED = f"a bus of {OTHER_BELOW[1] / 1e9:g} GB/s, and {clock(LAUNCH_S)} to launch a kernel"


def worth_lines(prediction: Worth, *, uplink: str, main_bytes: float, has_data: bool) -> list[str]:
    """A label and a text per line."""
    steps = f"{plural(prediction.steps, 'step')} of {plural(prediction.tokens_per_step, 'token')}"
    rows = [("job", steps if has_data else f"{steps}, assumed for lack of DATA"), ("weights", prediction.weights)]
    rows += _member_rows(prediction.members)
    rows.append(("together", f"on uplinks of {uplink}: {prediction.method}"))
    rows.append(("worth", _worth_text(prediction)))
    if prediction.unmeasured:
        rows.append(("", unmeasured_text(prediction.unmeasured)))
    rows += _traffic_rows(prediction)
    if prediction.disk_bytes:
        rows.append(
            ("disk", f"each member needs up to {size(prediction.disk_bytes)} for checkpoints and earlier weights")
        )
    if prediction.with_more_ranges is not None and len(prediction.members) < MOST_CARDS:
        rows.append(("with more", _more_text(prediction.members[-1].card, prediction.with_more_ranges)))
        if prediction.unmeasured_with_more:
            rows.append(("", unmeasured_text(prediction.unmeasured_with_more)))
    if prediction.in_nf4 is not None:
        rows.append(("in nf4", _nf4_text(prediction, prediction.in_nf4)))
    rows += [("", CAVEAT), ("", f"assumed: bitsandbytes, {main_bytes / 1e9:.3g} GB of free main memory, {ASSUMED}")]
    return [f"{label:<12}{text}" for label, text in rows]


def _member_rows(members: Sequence[Member]) -> Iterator[tuple[str, str]]:
    """Consecutive friends with the same card share a row."""
    host, *friends = members
    yield host.name, _member_text(host)
    for text, run in groupby(friends, _member_text):
        first, *others = run
        yield plural(1 + len(others), "friend") if others else first.name, text


def _traffic_rows(prediction: Worth) -> Iterator[tuple[str, str]]:
    """The bytes of the whole run, without the model that a newcomer is sent."""
    workers = sum(role is Role.WORKER for role in prediction.roles.values())
    if not prediction.sent_bytes or workers < 2:
        return
    yield "traffic", f"each member uploads and downloads {size(prediction.steps * prediction.sent_bytes)} of updates"
    if prediction.corpus_bytes is not None:
        each = prediction.corpus_bytes / workers
        shards = f"a friend gets about {size(each)} of tokens, and the host uploads {size(each * (workers - 1))} in all"
        yield "", f"unless the corpus is on the Hub, {shards}; the times include that"


def _more_text(card: str, worths: Mapping[int, tuple[float, float]]) -> str:
    if not worths:
        return f"one more {card} would not help"
    sizes = ", ".join(f"{size} members {range_text(bounds)}" for size, bounds in worths.items())
    most = max(worths)
    limit = f"one more friend stops helping at {most}" if most < MOST_CARDS else "larger groups were not predicted"
    return f"{card}s: {sizes}; {limit}"


def _member_text(member: Member) -> str:
    if member.step_s is None or member.single_s is None:
        return f"{member.card}: cannot hold the whole model"
    times = f"{clock(member.step_s)} for a step alone, {clock(member.single_s)} for one sample"
    return f"{member.card}: {times}" + (", with offloading" if member.offloads else "")


def _nf4_text(exact: Worth, quantised: Worth) -> str:
    """Both formats are compared with the host alone, which keeps exact weights."""
    if quantised.together_s is None or exact.alone_s is None:
        return f"{QUANTISED} allows no run"
    able = [member for member in quantised.members[1:] if member.step_s is not None]
    held = f"the model fits {len(able)} of {plural(len(quantised.members) - 1, 'friend')}"
    together = _together_text(quantised, quantised.together_s)
    bounds = worth_range(exact.alone_s / quantised.together_s, quantised.steps_per_exact_step)
    speed_up = f"{range_text(bounds)} times as fast as the host alone with exact weights"
    return f"with {QUANTISED}, {held}: {together}, {speed_up}, at a slightly higher loss"


def _worth_text(prediction: Worth) -> str:
    if prediction.together_s is None:
        return 'no run is possible; add a card, or try --set model.adapt.frozen="nf4" or a smaller model'
    together = _together_text(prediction, prediction.together_s)
    if prediction.alone_s is None:
        return f"the host needs these friends to train at all, and the steps take {together}"
    alone = clock_or_days(prediction.steps * prediction.alone_s)
    bounds = worth_range(prediction.alone_s / prediction.together_s, prediction.steps_per_exact_step)
    return f"{range_text(bounds)} times as fast as the host alone, at equal loss: {together} instead of {alone}"


def _together_text(prediction: Worth, together_s: float) -> str:
    """The likely times in which the members reach the loss of the job's exact steps."""
    price = prediction.steps_per_exact_step
    return range_text((prediction.steps * together_s * each / price for each in price_range(price)), clock_or_days)
