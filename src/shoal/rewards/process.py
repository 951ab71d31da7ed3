"""The process in which reward functions run, on its main thread. It answers each line of JSON with another.

    python -m shoal.rewards.process FOLDER

A request has the ``name`` of a reward, a ``deadline_s``, and the fields of a `Call` unless the function is only to be
imported. The reply has ``rewards`` and the ``columns`` that were read, or a ``problem``.
"""

from __future__ import annotations

import asyncio
import faulthandler
import inspect
import json
import math
import os
import re
import sys
import traceback
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import zip_longest
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from shoal.errors import UserError
from shoal.rewards.judge import CHECKS, END_OF_REASONING, call_texts, calls_for, references_for, tagged_calls
from shoal.rewards.pickled import check_python
from shoal.utils.imports import parameters_of, resolve

ORPHAN_S = 5.0
"""So long after a deadline the process ends itself, since its parent cannot be there any more."""
LARGEST = 1e30
"""A larger reward would overflow in float32."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Call:
    """The answers to one prompt.

    Args:
        record: as `shoal.data.tasks.prompts.record_of`.
        texts: all that the model has written, which functions get.
        answers: the same without reasoning, which the built-in rewards judge.
        calls: the tool calls of each, with ``name`` and ``arguments``; empty if they were not looked for.
        state: the attributes of ``trainer_state``.
        is_trial: find out which columns a function reads.
    """

    record: dict[str, Any]
    texts: list[str]
    answers: list[str]
    tokens: list[list[int]]
    truncated: list[bool]
    state: dict[str, float]
    calls: list[list[dict[str, Any]]] = field(default_factory=list)
    is_trial: bool = False


class _WatchedColumn(list[Any]):
    """Notices when a function takes it from its ``**kwargs`` and reads it."""

    is_read = False

    def __iter__(self) -> Iterator[Any]:
        self.is_read = True
        return super().__iter__()

    def __getitem__(self, index: Any) -> Any:
        self.is_read = True
        return super().__getitem__(index)


def _built_in(name: str, call: Call) -> list[float | None]:
    if expected := call_texts(calls_for(name, call.record)):
        made = [calls or tagged_calls(answer) for answer, calls in zip_longest(call.answers, call.calls)]
        answers = zip(made, call.truncated, strict=True)
        return [float(not truncated and call_texts(calls) == expected) for calls, truncated in answers]
    references = references_for(name, call.record)
    if not references:
        return [None] * len(call.texts)
    describes_reasoning = name == "pattern" and END_OF_REASONING in references[0].replace("\\", "")
    answers = [*zip(call.texts if describes_reasoning else call.answers, call.truncated, strict=True)]
    complete = {text for text, truncated in answers if not truncated}
    right = {text for text in complete if any(CHECKS[name](text.strip(), reference) for reference in references)}
    return [float(not truncated and text in right) for text, truncated in answers]


def _arguments(call: Call) -> dict[str, Any]:
    """The keywords of TRL's ``GRPOTrainer``."""
    prompt = call.record["prompt"]
    count = len(call.texts)
    messages = [[_message(text, calls)] for text, calls in zip_longest(call.texts, call.calls)]
    column = _WatchedColumn if call.is_trial else list
    return {
        **{name: column([value] * count) for name, value in call.record["columns"].items()},
        "prompts": [prompt] * count,
        "completions": call.texts if isinstance(prompt, str) else messages,
        "completion_ids": call.tokens,
        "trainer_state": SimpleNamespace(**call.state),
        "log_extra": _log,
        "log_metric": _log,
    }


def _message(text: str, calls: list[dict[str, Any]] | None) -> dict[str, Any]:
    message: dict[str, Any] = {"role": "assistant", "content": text}
    if calls:
        message["tool_calls"] = [{"type": "function", "function": function} for function in calls]
    return message


def _called(function: Callable[..., Any], call: Call, runner: asyncio.Runner) -> dict[str, Any]:
    """The reply for `function`, which gets those arguments that it takes."""
    arguments = _arguments(call)
    parameters = parameters_of(function)
    named = [each for each in parameters.values() if each.kind not in (each.VAR_KEYWORD, each.VAR_POSITIONAL)]
    if missing := [each.name for each in named if each.default is each.empty and each.name not in arguments]:
        offered = ", ".join(["prompts", "completions", "completion_ids", *call.record["columns"]])
        return {"problem": f"needs {', '.join(missing)}, but as in TRL it gets the lists {offered:.200}"}
    if not any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values()):
        arguments = {name: value for name, value in arguments.items() if name in parameters}
    result = function(**arguments)
    reply = _checked(runner.run(result) if inspect.iscoroutine(result) else result, call)
    read = [name for name, value in arguments.items() if name in parameters or getattr(value, "is_read", False)]
    return reply | {"columns": read}


def _log(*values: object, **named: object) -> None:
    print(*values, *named.values())


def _checked(result: Any, call: Call) -> dict[str, Any]:
    try:
        rewards = [None if value is None else float(value) for value in result]
    except TypeError, ValueError:
        return {"problem": f"returned {result!r:.60} instead of a list of numbers"}
    if len(rewards) != len(call.texts):
        return {"problem": f"returned a list of {len(rewards)} instead of {len(call.texts)}, one for each answer"}
    for reward, text in zip(rewards, call.texts, strict=True):
        if reward is not None and (math.isnan(reward) or abs(reward) > LARGEST):
            return {"problem": f"returned {reward} for the answer {text[:60]!r}"}
    return {"rewards": rewards}


def _reply(name: str, call: Call | None, folder: Path, runner: asyncio.Runner) -> dict[str, Any]:
    if name in CHECKS:
        return {"rewards": [] if call is None else _built_in(name, call)}
    try:
        check_python(name, folder)
        function = resolve(name, key="grpo.rewards", base=folder)
    except UserError as error:
        return {"problem": f"cannot be loaded: {error.problem} ({error.hint})"}
    if call is None:
        return {"rewards": []}
    return _called(function, call, runner)


def _advice(error: Exception, call: Call) -> str:
    """For a function that was written for another form of data."""
    has_messages = not isinstance(call.record["prompt"], str)
    if not has_messages and re.search("string indices|'str' object has no attribute 'get'", str(error)):
        return '; completions are texts unless prompts are messages, as in [{"role": "user", "content": "…"}]'
    if has_messages and re.search("'list' object has no|(got|not) '?list", str(error)):
        return '; the prompts are messages, so the text of a completion is completion[0]["content"]'
    if re.search("'(int|float)' object has no|got '(int|float)'", str(error)):
        return "; a column of numbers is passed as numbers, also from a CSV file; JSON Lines keeps text as text"
    return ""


def _raised(error: Exception) -> str:
    frame = traceback.extract_tb(error.__traceback__)[-1]
    place = "" if frame.filename == __file__ else f" ({Path(frame.filename).name}:{frame.lineno})"
    return f"raised {type(error).__name__}: {error!s:.200}{place}"


def main(folder: Path) -> None:
    requests = os.fdopen(os.dup(0), encoding="utf-8")
    replies = os.fdopen(os.dup(1), "w", encoding="utf-8")
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(2, 1)  # what a function prints goes to the worker's log
    runner = asyncio.Runner()
    for line in requests:
        request = json.loads(line)
        name = request.pop("name")
        faulthandler.dump_traceback_later(request.pop("deadline_s") + ORPHAN_S, exit=True)
        call = Call(**request) if request else None
        try:
            reply = _reply(name, call, folder, runner)
        except Exception as error:
            if call is None or not call.is_trial:
                traceback.print_exc()
            reply = {"problem": _raised(error) + ("" if call is None else _advice(error, call))}
        faulthandler.cancel_dump_traceback_later()
        print(json.dumps(reply), file=replies, flush=True)
    os._exit(0)  # without waiting for threads that a function has started


if __name__ == "__main__":
    main(Path(sys.argv[1]))
