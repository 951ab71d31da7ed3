"""Turns the launch of a corpus into the launch of a job file, or of the run that it resumes."""

from __future__ import annotations

import math
import warnings
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from shoal.analysis.predict.pretraining import Predicted, step_time_here
from shoal.club.orders import present_revision
from shoal.cluster.cards import MAIN_BYTES, named_cards, uplink_of
from shoal.data.hub_datasets import names as dataset_names
from shoal.errors import Notice, UserError
from shoal.job.given import TIME, Given, as_overrides
from shoal.launcher.events import Emit, Note, phase
from shoal.launcher.internal.earlier_model import EarlierModel, earlier_model
from shoal.launcher.internal.finetuning import with_stored_job, with_written_job
from shoal.launcher.internal.requests import machine_options, repeated
from shoal.launcher.spec import UPLINK, Elastic, JobSource, LaunchSpec, PretrainSource
from shoal.preparation.choices.draft import Draft
from shoal.preparation.pretraining import continuation, mixtures, phases
from shoal.preparation.pretraining.choice import choose, typed_draft
from shoal.preparation.pretraining.dial import Dial, StepTime, dial_of, fit_steps_to_time, refusal, run_seconds
from shoal.preparation.slots import Slot
from shoal.preparation.stored_runs import Request
from shoal.utils.text import count, plural, roughly

TIMING_OPTIONS = (TIME, "cards", "uplink")
"""Those of `Given.options` from which the length of a timed run follows."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Machines:
    """The `cards` that a run is timed for; none for this machine."""

    cards: list[str]
    uplink: str
    step_time: StepTime

    @classmethod
    def of(cls, spec: LaunchSpec, options: Mapping[str, Any]) -> _Machines:
        cards = named_cards(options.get("cards", ()), key="--card")
        uplink = options.get("uplink", UPLINK)
        placement = spec.placement
        if isinstance(placement, Elastic) and placement.upload_limit and placement.upload_bytes_per_s:
            uplink = min(uplink, placement.upload_limit, key=uplink_of)
        if cards:
            main_bytes = max(MAIN_BYTES, Slot.here().memory_bytes)
            step_time = Predicted(cards, uplink_of(uplink), main_bytes=main_bytes, sends_shards=_is_local(spec.source))
        else:
            step_time = step_time_here(spec.resources.threads, spec.resources.workers)
        return cls(cards=[card.name for card in cards], uplink=uplink, step_time=step_time)

    def expectation(self, seconds: float) -> Note:
        machines = f"{plural(len(self.cards), 'card')} with uplinks of {self.uplink}" if self.cards else "this machine"
        basis = "predicted from published speeds" if isinstance(self.step_time, Predicted) else "from a trial step"
        text = f"expected time: {roughly(seconds)} on {machines}, {basis}"
        return Note(text, {"kind": "expected", "seconds": seconds, "cards": self.cards})


def _is_local(source: object) -> bool:
    """Whether some of the corpus is not on the Hub."""
    return not isinstance(source, PretrainSource) or any(dataset_names.parse(each) is None for each in source.data)


def with_chosen_job(spec: LaunchSpec, emit: Emit) -> LaunchSpec:
    """The launch of the run that `spec` resumes, or else of a job file that is chosen and has all its overrides.

    Raises:
        UserError: the data, the dial or a setting cannot be used.
    """
    source = spec.source
    assert isinstance(source, PretrainSource)
    dial = dial_of(size=source.size, time=source.time, tokens=source.tokens)
    if len(lengths := _typed_lengths(spec, source)) > 1:
        raise UserError(f"{lengths[0]} sets the length already", key=lengths[1], hint="leave one of them out")
    timing = {TIME: dial.time_s, "cards": list(source.cards), "uplink": source.uplink != UPLINK and source.uplink}
    options = machine_options(spec) | {name: value for name, value in timing.items() if value}
    machines = _Machines.of(spec, options)
    values = {
        "data.validation": list(source.validation) or None,
        "data.tokenizer": source.tokenizer,
        "data.shares": None if source.shares is None else mixtures.shares_of(source.shares, source.data),
        "run.prompts": list(source.prompts) or None,
        "run.epochs": source.epochs,
        "run.steps": spec.steps,
    }
    overrides = [*as_overrides(values), *spec.overrides]
    is_hosted = isinstance(spec.placement, Elastic)
    if isinstance(spec.placement, Elastic):  # a club is too large for everybody to invite and expel
        spec = replace(spec, placement=replace(spec.placement, reserved=True))
    model = _checked_model(source, overrides, dial, spec.runs, emit)
    with phase(emit, "reading the corpus"):
        typed = typed_draft(source.data, overrides, model and model.name)
        request = _resumed_run(spec, typed, dial, options)
    lengths = lengths or [key for key in ("run.steps", "run.epochs") if typed.has(key)]
    kept_s = dial.time_s if is_hosted and not lengths else None
    if request is not None:
        return _continued(spec, source, replace(request, time_s=kept_s), dial, lengths, emit)
    with phase(emit, "reading the corpus"):
        workers = spec.resources.workers or max(1, len(Slot.here().gpus))
        choice = choose(
            source.data,
            overrides,
            dial,
            machines.step_time,
            runs=spec.runs,
            hosted=is_hosted,
            workers=workers,
            model=model and model.name,
            earlier=model and model.run,
        )
    spec = with_written_job(spec, choice.settings, options, emit, command="pretrain", dry_run=source.dry_run)
    if len(choice.sources) > 1 or choice.sources[0].passes_before:
        table = "\n".join(mixtures.usage_table(choice.sources).lines())
        emit(Note(table, {"kind": "sources", "sources": [*map(asdict, choice.sources)]}))
    emit(machines.expectation(choice.seconds))
    if isinstance(spec.source, JobSource) and spec.source.request is not None:
        return replace(spec, source=replace(spec.source, request=replace(spec.source.request, time_s=kept_s)))
    return spec


def _checked_model(
    source: PretrainSource, overrides: Sequence[str], dial: Dial, runs: Path, emit: Emit
) -> EarlierModel | None:
    """The model of ``--from``, if that is given.

    Raises:
        UserError: it cannot be had, or other options contradict it.
    """
    if source.model is None:
        return None
    with phase(emit, "reading the model"):
        model = earlier_model(source.model, source.model_step, runs)
        try:
            phases.refuse_contradictions(typed_draft(source.data, overrides, model.name).any_job(), dial.parameters)
        except UserError as error:
            if error.key not in ("model.pretrained", phases.OPTION):
                raise
            raise UserError(error.problem, key=phases.OPTION, value=source.model, hint=error.hint) from error
    return model


def _typed_lengths(spec: LaunchSpec, source: PretrainSource) -> list[str]:
    lengths = {"--tokens": source.tokens, "--epochs": source.epochs, "--steps": spec.steps}
    return [flag for flag, value in lengths.items() if value is not None]


def _resumed_run(spec: LaunchSpec, typed: Draft, dial: Dial, options: Mapping[str, Any]) -> Request | None:
    """The run of this corpus and size.

    Raises:
        UserError: only a model of another size has a checkpoint, or as for `repeated`.
    """

    def of_size(parameters: int | None) -> Request | None:
        is_wanted = partial(continuation.has_size, typed=typed, parameters=parameters)
        return repeated(spec, Draft(typed.source), options, is_wanted)

    request = of_size(dial.parameters)
    other = of_size(None) if request is None and dial.parameters is not None else None
    if other is not None and other.folder is not None and (recipe := continuation.recipe_of(other.job)):
        problem = f"the model of {other.folder.root} has {count(recipe.shape.parameters)} parameters"
        hint = "leave it out, or start a new run without --resume"
        raise UserError(problem, key="--size", value=count(dial.parameters or 0), hint=hint)
    return request


def _continued(
    spec: LaunchSpec, source: PretrainSource, request: Request, dial: Dial, lengths: Sequence[str], emit: Emit
) -> LaunchSpec:
    """The launch of `request` with the time or the other `lengths` that are typed. A repeated ``--time`` keeps the
    run's steps, whatever the machine's speed is today.

    Raises:
        UserError: that length cannot be used.
    """
    recipe = continuation.recipe_of(request.job)
    assert recipe is not None and request.folder is not None
    before = Given.read(request.folder.given)
    pace = present_revision(request.folder, request.job).pace
    options = request.given.options
    has_new_timing = any(options.get(name) != before.options.get(name) for name in TIMING_OPTIONS)
    time_s = dial.time_s if has_new_timing else None
    if time_s is not None and TIME not in before.options and (lengths or not before.file):
        text = "--time is taken for the one that has chosen the run's model, which did not record it"
        warnings.warn(f"{text}; to change the length, type another time alone", Notice, stacklevel=2)
        time_s = None
    if time_s is not None and time_s != before.options.get(TIME) and lengths:
        problem = f"the run keeps its model, and {lengths[0]} sets its length"
        raise UserError(problem, key="--time", value=source.time, hint="leave one of them out")
    if dial.tokens is not None:
        steps = max(1, dial.tokens // recipe.tokens_per_step)
        request = continuation.with_length(request, steps, "--tokens", source.tokens)
        if dial.time_s is None and TIME in options:
            request = replace(request, given=replace(request.given, options={**options, TIME: 0.0}))
    expectation = None
    if time_s is not None and not lengths and not source.cards and pace.step_s and request.time_s is not None:
        done = pace.step if request.from_step is None else request.from_step
        steps = done + round((time_s - pace.seconds) / pace.step_s)  # at the speed of its members so far
        request = continuation.with_length(request, max(1, steps), "--time", source.time)
    elif time_s is not None or (source.cards and not pace.step_s):
        machines = _Machines.of(spec, options)
        with phase(emit, "timing a step"):
            step_s = machines.step_time(Draft(request.given.source), recipe)
        if math.isinf(step_s):
            raise refusal(Draft(request.given.source), recipe, machines.step_time, step_s, None)
        if time_s is not None and not lengths:
            request = continuation.with_length(
                request, fit_steps_to_time(time_s, recipe, step_s).steps, "--time", source.time
            )
        steps_left = max(0, request.job.run.steps - request.steps_done)
        expectation = machines.expectation(run_seconds(steps_left, step_s))
    spec = with_stored_job(spec, request, emit)
    if expectation is not None:
        emit(expectation)
    return spec
