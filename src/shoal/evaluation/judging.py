"""Scores a model's replies with the judge of the built-in rewards, and with a run's own rewards."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence

from shoal.data.chat.replies import ParsedReply
from shoal.data.tasks.prompts import described
from shoal.evaluation.metrics import REWARD, Score, mean_score, token_f1
from shoal.evaluation.references import Reference, calls_of
from shoal.job import Job
from shoal.rewards.final_values import final_value
from shoal.rewards.functions import RewardFailed, RewardFunctions, weighted_sums
from shoal.rewards.judge import is_json, is_same_json, is_same_text
from shoal.rewards.process import Call

_ORDER = ("exact match", "tool calls", "final number", "valid JSON", "equal JSON", "token F1")
_ONLY_IF_USUAL = ("final number", "valid JSON", "equal JSON")
"""These are reported if they apply to at least half of the references that have a text."""


def answer_scores(pairs: Iterable[tuple[ParsedReply, Reference]], functions: RewardFunctions) -> dict[str, Score]:
    """Each metric counts for the references that it suits. Raises `RewardFailed`."""
    values = defaultdict[str, list[float]](list)
    for reply, reference in pairs:
        if reference.accepted:
            for name, value in _marks(reply, reference, functions).items():
                values[name].append(value)
    rare = [name for name in _ONLY_IF_USUAL if 2 * len(values[name]) < len(values["token F1"])]
    return {name: mean_score(values[name]) for name in _ORDER if values[name] and name not in rare}


def _marks(reply: ParsedReply, reference: Reference, functions: RewardFunctions) -> dict[str, float]:
    answer = reply.answer.strip()
    accepted = reference.accepted
    has_same_calls = calls_of(reply) == [*reference.calls]
    marks: dict[str, float] = {"exact match": has_same_calls and any(is_same_text(answer, text) for text in accepted)}
    if reference.calls:
        marks["tool calls"] = has_same_calls
    if any(map(is_json, accepted)):
        marks["valid JSON"] = is_json(answer)
        marks["equal JSON"] = any(is_same_json(answer, text) for text in filter(is_json, accepted))
    elif any(final_value(text) is not None for text in accepted):
        record = {"prompt": "", "answer": "", "accepted": [*accepted]}
        call = Call(record=record, texts=[answer], answers=[answer], tokens=[[]], truncated=[False], state={})
        marks["final number"] = functions.rewards("number", call) == [1]
    if any(accepted):
        marks["token F1"] = max(token_f1(answer, text) for text in accepted)
    return marks


def reward_scores(job: Job, calls: Iterable[Call], functions: RewardFunctions) -> dict[str, Score]:
    """The weighted sum of the job's rewards, and of several also each. Raises `RewardFailed`.

    Functions that this machine may not run are left out, and then so is the sum.
    """
    settings = job.grpo
    names = settings.rewards or []
    values = {name: list[float | None]() for name in names if name not in settings.remote_functions}
    for call in calls:
        for name, rewards in values.items():
            try:
                rewards += functions.rewards(name, call)
            except RewardFailed as failure:
                raise RewardFailed(f"on {described(call.record)}, {name} {failure}") from None
    rows = dict[str, Sequence[float | None]]()
    if not settings.remote_functions:
        rows[REWARD] = weighted_sums([values[name] for name in names], settings.weights)
    if len(names) > 1:
        rows |= {f"{REWARD} {name}": rewards for name, rewards in values.items()}
    applied = {name: [value for value in row if value is not None] for name, row in rows.items()}
    return {name: mean_score(row) for name, row in applied.items() if row}
