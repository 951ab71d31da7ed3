"""The prediction of what friends are worth, as text."""

from __future__ import annotations

from shoal.analysis.predict.worth import Member, Worth
from shoal.utils.text import clock, plural
from shoal.utils.units import show_seconds

CAVEAT = "predicted from published card speeds, not measured; without downloads, joins and evaluations"


def worth_lines(prediction: Worth, *, uplink: str, has_data: bool) -> list[str]:
    """A label and a text per line."""
    steps = f"{plural(prediction.steps, 'step')} of {plural(prediction.tokens_per_step, 'token')}"
    rows = [("job", steps if has_data else f"{steps}, assumed for lack of DATA"), ("weights", prediction.weights)]
    rows += [(member.name, _member_text(member)) for member in prediction.members]
    rows.append(("together", f"on uplinks of {uplink}: {prediction.method}"))
    rows += [("worth", _worth_text(prediction)), ("", CAVEAT)]
    return [f"{label:<12}{text}" for label, text in rows]


def _member_text(member: Member) -> str:
    if member.step_s is None:
        return f"{member.card}: cannot hold the whole model"
    return f"{member.card}: {show_seconds(member.step_s)} for a step alone"


def _worth_text(prediction: Worth) -> str:
    if prediction.together_s is None:
        return 'no run is possible; add a card, or try --set model.adapt.frozen="nf4" or a smaller model'
    together = clock(prediction.steps * prediction.together_s)
    if prediction.alone_s is None:
        return f"the host needs these friends to train at all, and the steps take {together}"
    alone = clock(prediction.steps * prediction.alone_s)
    return f"{prediction.worth:.2f} times as fast as the host alone, at equal loss: {together} instead of {alone}"
