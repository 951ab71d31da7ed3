"""Tries a job's rewards on its data before training: a record's own answer should earn more than another record's."""

from __future__ import annotations

import warnings
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from contextlib import closing
from itertools import chain, cycle, islice
from typing import Any

from shoal.data.accounting import MOST_NAMES, escaped, is_empty
from shoal.data.content import plain
from shoal.data.tasks.prompts import Record, answer_lengths, described, record_of, sampled_records
from shoal.errors import Notice, UserError
from shoal.job import Job
from shoal.rewards.functions import RewardFailed, RewardFunctions
from shoal.rewards.judge import CHECKS, as_json, calls_for, is_same_text, problem_with, references_for
from shoal.rewards.process import Call
from shoal.utils import progress
from shoal.utils.text import plural

TRIALS = 8
"""Records on which each reward is tried. That costs as much as the rewards of one step."""
STAND_IN = "1"
"""Is tried where a record has no answer."""
TRUNCATED_SHARE = 0.1
_SHOWN_FIELDS = 8


def check_rewards(job: Job, corpus: Any) -> None:
    """Emit a `Notice` for each reward that looks wrong, and for the fields that nothing reads.

    Raises:
        UserError: a reward fails, or cannot be earned.
    """
    settings = job.grpo
    names = [name for name in settings.rewards or () if name not in settings.remote_functions]
    for name in names:
        if name in CHECKS:
            _check_references(name, corpus)
    with closing(RewardFunctions(job.base, settings.deadline)) as functions:
        for name in names:
            try:
                _try_reward(name, functions, job, corpus)
            except RewardFailed as failure:
                raise job.error("grpo.rewards", escaped(f"{name} {failure}"), shown=False) from None
        if not settings.remote_functions:
            _name_unread_fields(corpus, functions.columns_read, reads_pattern="pattern" in names)
    _check_lengths(corpus, settings.max_tokens)


def _notify(text: str) -> None:
    warnings.warn(text, Notice, stacklevel=3)


def _records(corpus: Any) -> Iterator[Record]:
    return map(record_of, progress.counted(chain(corpus.train, corpus.held_out), "checking records"))


def _check_references(name: str, corpus: Any) -> None:
    """Check what the built-in reward `name` compares with, in every record."""
    field = "pattern" if name == "pattern" else "answer"
    missing = list[int]()
    lists = list[int]()
    not_json = list[int]()
    for record in _records(corpus):
        if calls_for(name, record):
            continue
        references = references_for(name, record)
        problems = [problem_with(name, reference) for reference in references]
        if not references:
            missing.append(record["number"])
        elif all(problems):
            problem = f'for the reward "{name}", record {record["number"]} {problems[0]}'
            raise UserError(problem, key="data.files", value=references[0][:60], hint="correct the record")
        elif name == "json" and references[0] and as_json(references[0]) is None:
            not_json.append(record["number"])
        elif name in ("exact", "number") and len(record.get("accepted", ())) > 1:
            lists.append(record["number"])
    if len(missing) == len(corpus.train) + len(corpus.held_out):
        hint = f'add a field "{field}"' + (", or name it last in data.fields" if field == "answer" else "")
        raise UserError(f"no record has its {field}", key="grpo.rewards", value=name, hint=hint)
    findings = {
        f"does not apply to {{}} with no {field}": missing,
        "accepts any JSON for {} whose answer is no JSON object or array": not_json,
        'accepts any one item for {} whose answer is a list, while "json" needs the whole list': lists,
    }
    for finding, numbers in findings.items():
        if numbers:
            text = finding.format(plural(len(numbers), "record"))
            _notify(f'the reward "{name}" {text} (first: record {min(numbers)})')


def _try_reward(name: str, functions: RewardFunctions, job: Job, corpus: Any) -> None:
    """A function or a pattern may ask for a form that the data's answers lack, so its low rewards are no error."""
    functions.load(name)
    records = sampled_records(corpus.train, TRIALS)
    answers = [_own_answer(name, record) for record in records]
    outcomes = list[tuple[str, str]]()
    for record, own in zip(records, answers, strict=True):
        right = [own, *references_for("exact", record)]
        others = [answer for answer in answers if answer and not any(is_same_text(answer, each) for each in right)]
        texts = [own or STAND_IN, *islice(cycle(others or [own or STAND_IN]), job.grpo.group - 1)]
        try:
            reward, *rivals = functions.rewards(name, _call(job, corpus, record, texts))
        except RewardFailed as failure:
            raise RewardFailed(f"{failure}, in a trial on {described(record)}") from None
        if own:
            example = f"on record {record['number']}, {own[-60:]!r} earns {reward}"
            outcomes.append((_finding(reward, rivals if others else []), example))
    findings = Counter(finding for finding, _ in outcomes if finding)
    if 2 * findings.total() > len(outcomes):
        ((finding, _),) = findings.most_common(1)
        example = next(example for each, example in outcomes if each == finding)
        _notify(f'the reward "{name}" {finding} ({example}); correct it, unless it rewards a form or a style')


def _own_answer(name: str, record: Record) -> str:
    """As a model would have to write it. Empty if there is none, or it has tool calls."""
    if calls_for(name, record) or (name not in CHECKS and "calls" in record):
        return ""
    if name == "json":
        return as_json(references_for(name, record)[0]) or ""
    if name not in CHECKS and "accepted" not in record:
        return record["answer"]
    references = references_for("exact", record)
    return next((each for each in references if name != "number" or not problem_with(name, each)), "")


def _call(job: Job, corpus: Any, record: Record, texts: list[str]) -> Call:
    return Call(
        record=record,
        texts=texts,
        answers=texts,
        tokens=[[*corpus.encode(text), *corpus.tokenizer.end] for text in texts],
        truncated=[False] * len(texts),
        state={"global_step": 0, "max_steps": job.run.steps, "epoch": 0.0},
        is_trial=True,
    )


def _finding(reward: float | None, rivals: Sequence[float | None]) -> str:
    """What is wrong with the `reward` of a record's own answer, beside those of other records' answers."""
    if reward is None:
        return "does not apply to most records' own answers"
    if rivals and 2 * sum(rival is None or rival < reward for rival in rivals) >= len(rivals):
        return ""
    if reward <= 0:
        return "is not earned by most records' own answers"
    return "is also earned by the answers of other records" if rivals else ""


def _name_unread_fields(corpus: Any, read: Collection[str], *, reads_pattern: bool) -> None:
    known = {*corpus.accounting.used, *read, "", "Unnamed: 0"}
    known |= {name.partition(".")[0] for name in known}
    unread = dict[str, None]()
    for record in _records(corpus):
        for name, value in record["columns"].items():
            is_read = name in known or name[:60] in known or (reads_pattern and plain(name) == "pattern")
            if not is_read and not is_empty(value) and len(unread) < MOST_NAMES:
                unread[name] = None
    if unread:
        names = ", ".join(f'"{escaped(name[:60])}"' for name in islice(unread, _SHOWN_FIELDS))
        more = " and others" if len(unread) > _SHOWN_FIELDS else ""
        hint = "to show a field to the model, list it before the answer in data.fields"
        _notify(f"data: neither the prompt nor a reward reads {names}{more}; {hint}")


def _check_lengths(corpus: Any, max_tokens: int) -> None:
    lengths = answer_lengths(corpus)
    share = sum(length > max_tokens for length in lengths) / len(lengths)
    if share > TRUNCATED_SHARE:
        problem = f"{share:.0%} of the data's own answers would be cut off at grpo.max_tokens = {max_tokens}"
        _notify(f"{problem}; the longest needs {max(lengths):,}")
