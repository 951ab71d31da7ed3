"""Stops a friend's script with an error, where the members' reports show that it would save another model.

The host's script never stops for a friend.
"""

from __future__ import annotations

from collections.abc import Container, Sequence

from shoal.api.sharing.notes import say
from shoal.api.sharing.reports import Head, Report
from shoal.api.sharing.state import SEVERAL_COPIES, OtherState, first_of
from shoal.errors import ShoalError, UserError
from shoal.utils.text import printable


def check_step(state: OtherState, step: int, own: Head, senior: Report) -> None:
    """Compare this script with the member that has computed the most steps, by their reports of `step`."""
    if own.frozen != senior.head.frozen:
        problem = f"by step {step + 1:,}, this script has frozen {own.frozen:,} of the shared parameters"
        hint = "a late friend passes over steps, so freeze them between epochs or whenever loader.step is large enough"
        raise UserError(f"{problem}, and the run {senior.head.frozen:,}", hint=hint)
    if senior.head.state is not None and (names := state.different_constants(senior)):
        hint = "run the host's script, and set a seed before it builds the model"
        raise UserError(f"{first_of(names)} differs from the run's, and is not trained", hint=hint)


def check_host_has_stayed(reports: Sequence[Report]) -> None:
    for report in reports:
        if report.head.alone_because is not None:
            reason = printable(report.head.alone_because)
            raise ShoalError(f"the host has ended the run, and finishes the model alone: {reason}")


def check_last_state(state: OtherState, reports: Sequence[Report], *, is_host: bool) -> None:
    """Compare this script with the host, or without one with the senior member, once all have taken the state in
    `reports`."""
    keeper = next((report for report in reports if report.head.is_host), reports[0] if reports else None)
    if keeper is not None and (names := state.differences(keeper, reports)):
        problem = f"{first_of(names)} differs among the members, and cannot be sent"
        hint = f"take the model from {'the host' if keeper.head.is_host else 'the member that has trained longest'}"
        if names[0].startswith(SEVERAL_COPIES):
            hint += "; to share several copies of a model, pass them all in one nn.ModuleList"
        _object(problem, hint, is_host=is_host)


def check_best(
    own: tuple[int, float] | None, missed: Container[int], reports: Sequence[Report], *, is_host: bool
) -> None:
    """Compare a Trainer's best checkpoint, given as `Head.best`, with the others' of the steps that it has `missed`."""
    rivals = [best for report in reports if (best := report.head.best) is not None and best[0] in missed]
    step, score = max(rivals, key=lambda best: best[1], default=(None, 0.0))
    if step is None or (own is not None and own[1] >= score):
        return
    problem = f"the best checkpoint is that of step {step:,}, which this machine has passed over"
    _object(problem, "take it from a member that has trained that step", is_host=is_host)


def _object(problem: str, hint: str, *, is_host: bool) -> None:
    if not is_host:
        raise UserError(problem, hint=hint)
    say(f"{problem}; {hint}")


def note_uncompared(state: OtherState) -> None:
    """Name the tensors that have changed, when a member has failed before it could report its own."""
    if names := state.changed():
        say(f"{first_of(names)} could not be compared at the end, and may differ among the members")
