"""Turns the launch of a corpus into the launch of a job file."""

from __future__ import annotations

from dataclasses import replace

from shoal.analysis.predict.pretraining import Predicted, step_time_here
from shoal.cluster.cards import named_cards, uplink_of
from shoal.errors import UserError
from shoal.launcher.events import Emit, Note, phase
from shoal.launcher.internal.finetuning import as_overrides, with_written_job
from shoal.launcher.spec import Elastic, LaunchSpec, Placement, PretrainSource
from shoal.runtime.preparation.pretraining.choice import choose
from shoal.runtime.preparation.pretraining.dial import dial_of
from shoal.utils.text import plural, roughly


def with_chosen_job(spec: LaunchSpec, emit: Emit) -> LaunchSpec:
    """Choose a job and write its file, which then has all overrides of `spec`.

    Raises:
        UserError: the data, the dial or a setting cannot be used.
    """
    source = spec.source
    assert isinstance(source, PretrainSource)
    dial = dial_of(size=source.size, time=source.time, tokens=source.tokens)
    lengths = {"--tokens": source.tokens, "--epochs": source.epochs, "--steps": spec.steps}
    if len(given := [flag for flag, value in lengths.items() if value is not None]) > 1:
        raise UserError(f"{given[0]} sets the length already", key=given[1], hint="leave one of them out")
    cards = named_cards(source.cards, key="--card")
    uplink = _slowest_uplink(source, spec.placement)
    if cards:
        step_time = Predicted(cards, uplink_of(uplink))
    else:
        step_time = step_time_here(spec.resources.threads, spec.resources.workers)
    values = {
        "data.validation": list(source.validation) or None,
        "data.tokenizer": source.tokenizer,
        "run.epochs": source.epochs,
        "run.steps": spec.steps,
    }
    with phase(emit, "reading the corpus"):
        choice = choose(
            source.data,
            [*as_overrides(values), *spec.overrides],
            dial,
            step_time,
            runs=spec.runs,
            hosted=isinstance(spec.placement, Elastic),
            resume=spec.resume,
        )
    if isinstance(spec.placement, Elastic):  # a club is too large for everybody to invite and expel
        spec = replace(spec, placement=replace(spec.placement, reserved=True))
    spec = with_written_job(spec, choice.settings, emit, command="pretrain", dry_run=source.dry_run)
    if choice.seconds is not None:
        machines = f"{plural(len(cards), 'card')} with uplinks of {uplink}" if cards else "this machine"
        basis = "predicted from published speeds" if isinstance(step_time, Predicted) else "from a trial step"
        text = f"expected time: {roughly(choice.seconds)} on {machines}, {basis}"
        emit(Note(text, {"kind": "expected", "seconds": choice.seconds, "cards": [card.name for card in cards]}))
    return spec


def _slowest_uplink(source: PretrainSource, placement: Placement) -> str:
    if isinstance(placement, Elastic) and placement.upload_limit and placement.upload_bytes_per_s:
        return min(source.uplink, placement.upload_limit, key=uplink_of)
    return source.uplink
