"""The life of one worker's run as a state machine. `transition` decides; `shoal.runtime.loop.run` does the work."""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import assert_never


class Phase(Enum):
    """What the worker is doing."""

    ENTERING = auto()
    """The membership policy begins an epoch. A spare or a member on standby stays here."""
    WAITING = auto()
    """The epoch has too few members to train."""
    TRAINING = auto()
    ENDING = auto()
    """The last evaluation and checkpoint, after the last step or a stop."""
    HANDING_OVER = auto()
    """It asks for a further epoch, in which the members on standby get the final model."""
    SERVING = auto()
    """It answers prompts."""
    REPORTING = auto()
    """It tells its user the outcome."""
    EXCHANGING = auto()
    """The members tell each other who has saved the model, and exchange their logs."""
    STAYING = auto()
    """It keeps the finished run up for members that come late."""
    FINISHED = auto()
    """It has reported its outcome, which no failure changes."""
    STOPPED = auto()
    """It has nothing more to do, and has yet to report."""
    LEFT = auto()
    """It is no longer a member, and has yet to save alone and report."""

    @property
    def is_final(self) -> bool:
        return self in (Phase.FINISHED, Phase.STOPPED, Phase.LEFT)


class Model(Enum):
    """What the worker's model is worth. Only members with separate folders get beyond `IN_TRAINING`."""

    IN_TRAINING = auto()
    SUPERSEDED = auto()
    """Another member has the final model, which this one is about to receive."""
    FINAL = auto()


class Signal(Enum):
    """An event without data."""

    COMPLETED = auto()
    """The work of the phase is done."""
    MEMBERS_CHANGED = auto()
    DEPARTED = auto()
    """The members have changed, and this worker is not among them."""
    STOPPED = auto()
    """The run has ended for this worker, which has nothing to exchange with the others."""
    FAILED = auto()
    """The failure of a member has interrupted the phase."""
    MODEL_FINALISED = auto()
    """This worker has computed the final model, or restored it from its checkpoint."""
    MODEL_SUPERSEDED = auto()
    RUN_EXTENDED = auto()
    """The run that this worker has finished has got further steps."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Duties:
    """What the worker does after the last step of an epoch. The first and the last need the final model."""

    hands_over: bool = False
    answers_prompts: bool = False
    awaits_latecomers: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class EpochBegun:
    """An epoch has begun.

    Args:
        is_blocked: training is not complete, and the members are too few to go on.
        is_settled: the final model has been evaluated, and all these members have saved it.
    """

    duties: Duties = Duties()
    is_blocked: bool = False
    is_settled: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class FinalModelShared:
    """All members of the next epoch have the final model. If it is `premature`, the run has steps left."""

    premature: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class BudgetChecked:
    """Federated training has checked the privacy budgets after a round."""

    exhausted: bool


Event = Signal | EpochBegun | FinalModelShared | BudgetChecked


@dataclass(frozen=True, slots=True, kw_only=True)
class Lifecycle:
    """The state of one worker's run.

    Args:
        duties: those of the current epoch.
        budget_exhausted: too few members have any privacy budget left, so the run is over before its last step.
    """

    phase: Phase = Phase.ENTERING
    model: Model = Model.IN_TRAINING
    duties: Duties = Duties()
    budget_exhausted: bool = False


class ImpossibleEvent(AssertionError):
    """A defect in the run loop: the event cannot happen in this phase."""

    def __init__(self, state: Lifecycle, event: Event) -> None:
        super().__init__(f"{event} in {state}")


def transition(state: Lifecycle, event: Event) -> Lifecycle:
    """The state after `event`.

    Raises:
        ImpossibleEvent: it cannot happen in `state`.
    """

    def require(*phases: Phase) -> None:
        if state.phase not in phases:
            raise ImpossibleEvent(state, event)

    regrouping = (Phase.WAITING, Phase.TRAINING, Phase.HANDING_OVER, Phase.SERVING, Phase.STAYING)
    match event:
        case EpochBegun():
            require(Phase.ENTERING)
            model = Model.IN_TRAINING if state.model is Model.SUPERSEDED else state.model  # its holder has failed
            return replace(state, phase=_first_phase(event), model=model, duties=event.duties)
        case Signal.COMPLETED:
            return replace(state, phase=_next_phase(state))
        case Signal.MEMBERS_CHANGED:
            require(*regrouping)
            return replace(state, phase=Phase.ENTERING)
        case Signal.DEPARTED:
            require(Phase.ENTERING, *regrouping)
            return replace(state, phase=Phase.LEFT)
        case Signal.STOPPED:
            require(Phase.ENTERING, Phase.WAITING, Phase.ENDING, Phase.STAYING)
            return replace(state, phase=Phase.STOPPED)
        case Signal.FAILED:
            return replace(state, phase=Phase.FINISHED if _has_reported(state) else Phase.ENTERING)
        case Signal.MODEL_FINALISED:
            require(Phase.ENTERING, Phase.ENDING)
            return replace(state, model=Model.FINAL)
        case Signal.MODEL_SUPERSEDED:
            require(Phase.ENTERING)
            return replace(state, model=Model.SUPERSEDED)
        case Signal.RUN_EXTENDED:
            require(Phase.ENTERING)
            return replace(state, model=Model.IN_TRAINING)
        case FinalModelShared():
            require(Phase.ENTERING)
            return replace(state, model=Model.FINAL, budget_exhausted=event.premature)
        case BudgetChecked():
            require(Phase.TRAINING)
            return state if state.model is Model.FINAL else replace(state, budget_exhausted=event.exhausted)
        case _:
            assert_never(event)


def _first_phase(epoch: EpochBegun) -> Phase:
    if epoch.is_settled:
        return Phase.SERVING if epoch.duties.answers_prompts else Phase.STAYING
    return Phase.WAITING if epoch.is_blocked else Phase.TRAINING


def _next_phase(state: Lifecycle) -> Phase:
    """The phase after one whose work is done."""
    match state.phase:
        case Phase.TRAINING:
            return Phase.ENDING
        case Phase.ENDING if state.duties.hands_over and state.model is Model.FINAL:
            return Phase.HANDING_OVER
        case Phase.ENDING | Phase.HANDING_OVER if state.duties.answers_prompts:
            return Phase.SERVING
        case Phase.ENDING | Phase.HANDING_OVER | Phase.SERVING:
            return Phase.EXCHANGING if _stays(state) else Phase.REPORTING
        case Phase.REPORTING:
            return Phase.EXCHANGING
        case Phase.EXCHANGING:
            return Phase.STAYING if _stays(state) else Phase.FINISHED
        case Phase.ENTERING | Phase.WAITING | Phase.STAYING | Phase.FINISHED | Phase.STOPPED | Phase.LEFT:
            raise ImpossibleEvent(state, Signal.COMPLETED)
        case _:
            assert_never(state.phase)


def _stays(state: Lifecycle) -> bool:
    return state.duties.awaits_latecomers and state.model is Model.FINAL


def _has_reported(state: Lifecycle) -> bool:
    return state.phase is Phase.FINISHED or (state.phase is Phase.EXCHANGING and not _stays(state))
