"""Chooses the length of a sequence: it follows the records, as far as the model's context and the memory allow."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from shoal.cluster import Cluster
from shoal.core import loading
from shoal.core.checks import with_checked_model
from shoal.core.tasks import load_task
from shoal.data.accounting import Accounting, accounting_of
from shoal.errors import UserError
from shoal.job import Job, published
from shoal.preparation.arrangement import Arranger
from shoal.preparation.choices.draft import Draft
from shoal.preparation.holding import FROZEN, Holder, this_machine
from shoal.tasks import Task
from shoal.utils import limits
from shoal.utils.text import plural

SEQUENCE = "data.sequence"
USUAL = 2048
"""A longer sequence is chosen only if records would otherwise be lost, and only after planning its memory."""
TEXT_SEQUENCE = 512
"""The sequence length for plain text, which has no length of its own."""
SHORTEST_WINDOW = 32
HELD_SHARE = 0.99
HELD_SHARE_WITH_FRIENDS = 0.95
"""Of the records, if the others are far longer. The longest one decides how much memory every member needs."""
OUTLIER = 1.5
"""The ratio from which a record counts as far longer."""
MUCH = 0.1
"""From this share of records that are dropped or truncated, training needs the user's consent."""
TRIED_LENGTHS = 15
"""A search among these takes four plans, and each tokenises the records again."""
_TOO_FEW_KEYS = ("data.files", "data.held_out", "data.validation")
"""The keys of the errors that say that a length leaves no samples."""
_CONTEXT_KEYS = ("max_position_embeddings", "n_positions", "max_seq_len")


def choose_sequence(draft: Draft, task: Task, *, with_friends: bool) -> None:
    """Choose what the records need and the model allows. `fit_sequence` may shorten it."""
    job = draft.job()
    if job.data.source == "images" or draft.has(SEQUENCE):
        return
    context = context_of(job) or USUAL
    usual = min(USUAL, context)
    if job.data.source in ("files", "shards"):
        _choose_window(draft, usual)
        return
    accounting = None
    if job.data.source == "records":
        accounting, usual = _measured(draft, usual, context)
    if accounting is None or not accounting.lengths:
        draft.default(SEQUENCE, min(TEXT_SEQUENCE, usual), "tokens in a window of text")
        return
    longest = context if accounting.too_long() or usual > USUAL else usual  # a long text continues in another window
    needed, held = _needed(accounting, task, with_friends=with_friends)
    sequence = min(longest, _rounded(needed))
    reason = f"holds {held}" if needed <= longest else f"the longest record has {accounting.length(1.0):,} tokens"
    draft.default(SEQUENCE, sequence, reason)


def fit_sequence(draft: Draft, workers: int | None, memory_bytes: float | None) -> None:
    """Shorten a chosen sequence of more than `USUAL` tokens to the longest record that this machine can train on."""
    job = draft.job()
    wanted = job.data.sequence
    if wanted <= USUAL or SEQUENCE not in draft.reasons:
        return
    accounting = accounting_of(loading.load_corpus(job))
    assert accounting is not None
    if job.cluster is not None or job.plan.name != "data-parallel":
        sequence = USUAL
        reason = "the memory of a longer one is not planned for several machines"
    else:
        job = with_checked_model(job)
        machine = this_machine(job, workers, memory_bytes)
        if workers is None:  # a smaller card can be left out
            machine = replace(machine, devices=(max(machine.devices, key=lambda device: device.memory_bytes),))
        may_quantise = job.model.adapt.name == "lora" and not draft.has(FROZEN)

        def is_too_long(length: int) -> bool:
            return not _fits(job.with_values({SEQUENCE: length}), machine, may_quantise=may_quantise)

        if not is_too_long(wanted):
            return
        lengths = sorted({length for length in map(_rounded, accounting.lengths) if USUAL < length < wanted})
        lengths = lengths[:: max(1, math.ceil(len(lengths) / TRIED_LENGTHS))]
        sequence = [USUAL, *lengths][bisect_left(lengths, True, key=is_too_long)]
        reason = "longer records do not fit this machine's memory"
    if _first_fitting(job, [sequence]) is not None:  # otherwise no record would be left, and the memory is to blame
        draft.revise(SEQUENCE, sequence, f"{reason}; the longest has {accounting.length(1.0):,} tokens")


@dataclass(frozen=True, slots=True, kw_only=True)
class Shortfall:
    """Much of the data does not fit into a job's `sequence`."""

    sequence: int
    problem: str
    remedy: str

    def __str__(self) -> str:
        return f"{self.problem}: {self.remedy}"


def shortfall_of(job: Job) -> Shortfall | None:
    """None if little is lost. A classifier loses only the end of a text, and still learns its label."""
    if job.data.source != "records" or not load_task(job).generates:
        return None
    accounting = accounting_of(loading.load_corpus(job))
    if accounting is None or not (total := accounting.lengths.total()):
        return None
    lost = min(total, accounting.too_long())
    if lost < MUCH * total:
        return None
    problem = (
        f"{lost:,} of {plural(total, accounting.unit)} are dropped or cut before their answer ends,"
        f" because {SEQUENCE} is {job.data.sequence}"
    )
    needed = _rounded(accounting.length(1.0))
    context = context_of(job) or needed
    if job.data.sequence >= context:
        remedy = f"that is the model's context; shorten the records, or take a model that reads {needed:,} tokens"
    else:
        held = "them all" if needed <= context else "as much as the model's context"
        remedy = f"`--set {SEQUENCE}={min(needed, context)}` holds {held}, and needs more memory"
    return Shortfall(sequence=job.data.sequence, problem=problem, remedy=remedy)


def context_of(job: Job) -> int | None:
    """The most tokens that the model takes; None if its configuration has no such limit."""
    config = published.configuration(job)
    text = config.get("text_config") or config
    known = [text.get(key) for key in _CONTEXT_KEYS]
    if text is not config and not any(known):  # a nested configuration is saved without its default values
        from transformers import AutoConfig

        with suppress(KeyError, ValueError):
            defaults = AutoConfig.for_model(text["model_type"])
            known = [getattr(defaults, key, None) for key in _CONTEXT_KEYS]
    return min((min(value, limits.TOKENS) for value in known if isinstance(value, int) and value > 1), default=None)


def _needed(accounting: Accounting, task: Task, *, with_friends: bool) -> tuple[int, str]:
    """The length that holds the records except for outliers, and what it holds."""
    longest = accounting.length(1.0)
    share = HELD_SHARE_WITH_FRIENDS if with_friends and accounting.length(HELD_SHARE) > USUAL else HELD_SHARE
    most = accounting.length(share)
    if share != HELD_SHARE or not task.defaults.truncates_outliers:
        most = max(most, USUAL)
    if longest > max(OUTLIER * most, 256):
        return most, f"{100 * share:.0f} % of the records"
    return longest, "every record"


def _rounded(length: int) -> int:
    return SHORTEST_WINDOW * math.ceil(length / SHORTEST_WINDOW)


def _fits(job: Job, machine: Cluster, *, may_quantise: bool) -> bool:
    """Whether `machine` can train `job`. If the job has another fault than its memory, the run reports it."""
    try:
        arranger = Arranger(loading.with_steps(job))
        decision = Holder(arranger).decide(machine, may_quantise=may_quantise, may_split=False)
        if decision.fits and decision.arrangement is None:  # it has looked only at the weights
            return arranger.whole(arranger.job, machine) is not None
    except UserError:
        return True
    return decision.fits


def _measured(draft: Draft, usual: int, context: int) -> tuple[Accounting | None, int]:
    """The accounting of the records, and the length at which they were read: the usual one if that leaves any."""
    try:
        return _accounting(draft, usual), usual
    except UserError as error:
        if error.key not in _TOO_FEW_KEYS:
            raise
    try:
        return _accounting(draft, context), context
    except UserError as error:
        if error.key != "data.held_out" or draft.has("data.held_out"):
            raise
    draft.default("data.held_out", 0, "there are too few records to hold any out")
    return _measured(draft, usual, context)


def _accounting(draft: Draft, length: int) -> Accounting | None:
    return accounting_of(loading.load_corpus(draft.job().with_values({SEQUENCE: length})))


def _choose_window(draft: Draft, longest: int) -> None:
    """For plain text: the longest window that both the training and the held-out text fill."""
    lengths = [min(longest, TEXT_SEQUENCE)]
    while lengths[-1] > SHORTEST_WINDOW:
        lengths.append(lengths[-1] // 2)
    length = _first_fitting(draft.job(), lengths)
    if length is None and not draft.has("data.held_out", "data.validation"):
        draft.default("data.held_out", 0, "there is too little text to hold any out")
        length = _first_fitting(draft.job(), lengths)
    reason = "tokens in a window of text" if length == lengths[0] else "the text is too short for longer windows"
    draft.default(SEQUENCE, length or lengths[-1], reason)


def _first_fitting(job: Job, lengths: Sequence[int]) -> int | None:
    for length in lengths:
        try:
            loading.load_corpus(job.with_values({SEQUENCE: length}))
        except UserError as error:
            if error.key not in (SEQUENCE, *_TOO_FEW_KEYS):
                raise
        else:
            return length
    return None
