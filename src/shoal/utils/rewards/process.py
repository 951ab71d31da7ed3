"""The process in which reward functions run, on its main thread. It answers each line of JSON with another.

    python -m shoal.utils.rewards.process FOLDER

A request has the ``name`` of a reward, a ``deadline_s``, and the fields of a `Call` unless the function is only to be
imported. The reply has ``rewards`` or a ``problem``.
"""

from __future__ import annotations

import asyncio
import faulthandler
import inspect
import json
import math
import os
import sys
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from shoal.errors import UserError
from shoal.utils.answers import CHECKS, reference_for
from shoal.utils.imports import resolve

ORPHAN_S = 5.0
"""So long after a deadline the process ends itself, since its parent cannot be there any more."""
LARGEST = 1e30
"""A larger reward would overflow in float32."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Call:
    """The answers to one prompt.

    Args:
        record: as `shoal.data.tasks.prompts.record_of`.
        state: the attributes of ``trainer_state``.
    """

    record: dict[str, Any]
    texts: list[str]
    tokens: list[list[int]]
    truncated: list[bool]
    state: dict[str, float]


def _built_in(name: str, call: Call) -> list[float | None]:
    reference = reference_for(name, call.record)
    if reference is None:
        return [None] * len(call.texts)
    answers = zip(call.texts, call.truncated, strict=True)
    return [float(not truncated and CHECKS[name](text.strip(), reference)) for text, truncated in answers]


def _arguments(function: Callable[..., Any], call: Call) -> dict[str, Any]:
    """Those of the keywords of TRL's ``GRPOTrainer`` that `function` takes."""
    prompt = call.record["prompt"]
    count = len(call.texts)
    messages = [[{"role": "assistant", "content": text}] for text in call.texts]
    arguments = {
        **{name: [value] * count for name, value in call.record["columns"].items()},
        "prompts": [prompt] * count,
        "completions": call.texts if isinstance(prompt, str) else messages,
        "completion_ids": call.tokens,
        "trainer_state": SimpleNamespace(**call.state),
        "log_extra": _log,
        "log_metric": _log,
    }
    parameters = inspect.signature(function).parameters
    if any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values()):
        return arguments
    return {name: value for name, value in arguments.items() if name in parameters}


def _log(*values: object, **named: object) -> None:
    print(*values, *named.values())


def _checked(result: Any, call: Call) -> dict[str, Any]:
    try:
        rewards = [None if value is None else float(value) for value in result]
    except (TypeError, ValueError):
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
        function = resolve(name, key="grpo.rewards", base=folder)
    except UserError as error:
        return {"problem": f"cannot be loaded: {error.problem} ({error.hint})"}
    if call is None:
        return {"rewards": []}
    result = function(**_arguments(function, call))
    return _checked(runner.run(result) if inspect.iscoroutine(result) else result, call)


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
        try:
            reply = _reply(name, Call(**request) if request else None, folder, runner)
        except Exception as error:
            traceback.print_exc()
            reply = {"problem": _raised(error)}
        faulthandler.cancel_dump_traceback_later()
        print(json.dumps(reply), file=replies, flush=True)
    os._exit(0)  # without waiting for threads that a function has started


if __name__ == "__main__":
    main(Path(sys.argv[1]))
