"""What ``shoal chat`` prints for a prompt: a streamed answer, or predictions such as a classifier's labels."""

from __future__ import annotations

import json
import time
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import asdict, dataclass, replace
from typing import Any

from shoal.core.prompts import Prompting
from shoal.core.tasks import load_task
from shoal.data.chat.replies import ParsedReply
from shoal.data.chat.tool_calls import Tools
from shoal.data.turns import TOOL, USER, Turn
from shoal.errors import UserError
from shoal.inference.answer_weights import Use
from shoal.inference.answering import Answerer, ModelSource, limited
from shoal.inference.local_model import LocalModel
from shoal.models.generation.decoding import Prompt
from shoal.runtime.loop.chat_session import Reply
from shoal.tasks import Task
from shoal.utils.imports import explained
from shoal.utils.terminal import echo, echo_answer
from shoal.utils.waiting import waiting

_CUT_OFF = {
    "length": "the answer was cut off after {} tokens (--max-tokens, or the model's context)",
    "time": "the answer was cut off after {} tokens, so that the run's workers do not time out (run.wait_deadline)",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """The options of the command. `models` are "base" and "trained", in the order in which they answer."""

    system: str | None
    max_tokens: int | None
    temperature: float
    seed: int
    models: Sequence[str]
    raw: bool
    exact: bool
    as_json: bool
    tools: Tools | None = None


class Partner(ABC):
    continues = False
    """Whether a response is the continuation of its text."""

    @abstractmethod
    def respond(self, text: str) -> bool:
        """Print the response to `text`. False if Ctrl-C stopped it, after which it is not part of the history."""

    def reset(self) -> None:  # noqa: B027 - optional
        """Forget the history."""

    def note(self, text: str) -> None:
        echo(f"shoal: {' '.join(text.split())}", err=True)


def partner(source: ModelSource, settings: Settings) -> Partner:
    """The partner for the run's task. Options are checked before a model is loaded.

    Raises:
        UserError: the model takes no text, or an option does not apply to it.
    """
    job = source.prepared.job
    task = load_task(job)
    if "base" in settings.models and not (task.generates and (job.model.pretrained or job.model.weights)):
        problem = "it needs a run that began with a pretrained text generator"
        raise UserError(problem, key="--compare" if "trained" in settings.models else "--base", hint="leave it out")
    if settings.tools and (task.predicts or settings.raw or not source.prompting.takes_tools):
        raise UserError("it needs a chat template whose tool calls Shoal can read", key="--tools", hint="leave it out")
    use = Use.chat(exact=settings.exact)
    if task.predicts:
        return _Predicting(task, source.local(use), settings)
    prompting = source.prompting
    prompting = replace(prompting, template=None, system=None) if settings.raw else prompting
    if settings.system and prompting.continues:
        raise UserError("the model continues text, without a chat template", key="--system", hint="leave it out")
    answerer = source.answerer(use)
    return _Writer(limited(prompting, job, answerer), answerer, settings)


class _Writer(Partner):
    """A model that writes text. Only one with a chat template has a history."""

    def __init__(self, prompting: Prompting, answerer: Answerer, settings: Settings) -> None:
        self._prompting = prompting
        self._answerer = answerer
        self._settings = settings
        self.continues = prompting.continues
        self.reset()

    def reset(self) -> None:
        self._histories = {model: list[Turn]() for model in self._settings.models}
        self._questions = 0

    def respond(self, text: str) -> bool:
        try:
            exchanges = {model: self._exchange(model, text) for model in self._histories}
        except KeyboardInterrupt:
            return False
        if self._prompting.template is not None:
            for model, turns in exchanges.items():
                self._histories[model] += turns
        self._questions += 1
        return True

    def _exchange(self, model: str, text: str) -> list[Turn]:
        """`text` as a question, or as the result of a tool call, and the answer once every call has its result."""
        message = Turn(role=USER, content=text)
        if calls := _open_calls(self._histories[model]):
            message = Turn(role=TOOL, content=text, name=calls[0]["function"]["name"], tool_call_id=calls[0]["id"])
            if len(calls) > 1:
                self.note(f"type the result of the next call, to {calls[1]['function']['name']}")
                return [message]
        answer = self._answer(model, message).as_turn()
        for index, call in enumerate(answer.get("tool_calls", ())):
            call["id"] = f"c{self._questions:05}{index:03}"
        return [message, answer]

    def _answer(self, model: str, question: Turn) -> ParsedReply:
        settings = self._settings
        prompt = self._prompt(model, question)
        began = time.monotonic()
        reader = self._prompting.reader(prompt.ids, settings.tools)
        screen = _Screen(silent=settings.as_json)
        screen.write(f"{model}:\n" if len(settings.models) > 1 else "")
        tokens = list[int]()
        last = Reply()
        try:
            with closing(self._answerer([prompt])) as replies:
                for last in self._tokens(replies):
                    assert last.token is not None
                    screen.write(question["content"] if self.continues and not tokens else "")
                    tokens.append(last.token)
                    screen.show(reader.add(last.token))
        finally:
            screen.show(reader.finish())
            screen.write("\n" if tokens else "")
        reply = reader.whole()
        if settings.as_json:
            fields = {"model": model, "step": last.step, "text": reply.answer, "ending": last.ending, "tokens": tokens}
            fields |= {"reasoning": reply.reasoning, "tool_calls": [asdict(call) for call in reply.tool_calls]}
            echo(json.dumps(fields | {"prompt_tokens": len(prompt.ids), "seconds": time.monotonic() - began}))
        elif last.ending in _CUT_OFF and not self.continues:
            self.note(_CUT_OFF[last.ending].format(f"{len(tokens):,}"))
        return reply

    def _tokens(self, replies: Iterator[Reply]) -> Iterator[Reply]:
        """The replies that hold a token. Until the first one, say what the answer waits for."""
        with waiting("waiting for the first token", silent=self._settings.as_json) as progress:
            while (first := next(replies)).token is None:
                progress(0, 0, first.waiting)
        yield first
        yield from (reply for reply in replies if reply.token is not None)

    def _prompt(self, model: str, question: Turn) -> Prompt:
        """The oldest exchanges are forgotten until half of the context, or `max_tokens`, is left for the answer."""
        settings = self._settings
        prompting = self._prompting
        history = self._histories[model]
        system = prompting.with_system([], settings.system)
        context = prompting.context
        before = len(history)
        longest = context - min(settings.max_tokens or prompting.max_tokens, context // 2)
        try:
            while len(ids := prompting.ids([*system, *history, question], settings.tools or ())) > longest:
                starts = [index for index, turn in enumerate([*history, question]) if turn["role"] == USER]
                if len(starts) < 2:
                    break
                del history[: starts[1]]
        except ValueError as error:
            hint = "leave out --system" if settings.system else ""
            raise UserError(f"the conversation {error}", hint=hint) from error
        if len(history) < before:
            self.note(f"the oldest messages are forgotten: the model sees at most {context:,} tokens")
        try:
            prompt = prompting.prompt(ids, settings.max_tokens)
        except ValueError as error:
            raise UserError(f"it {error}", key="PROMPT", hint="shorten it" if ids else "write some words") from error
        seed = settings.seed + self._questions
        return replace(prompt, temperature=settings.temperature, seed=seed, base=model == "base")


def _open_calls(history: Sequence[Turn]) -> list[dict[str, Any]]:
    """The tool calls that have no result yet."""
    answered = {turn.get("tool_call_id") for turn in history}
    return [call for turn in history for call in turn.get("tool_calls", ()) if call["id"] not in answered]


class _Screen:
    """Prints a reply: its reasoning on standard error, and each tool call as a line of JSON."""

    def __init__(self, *, silent: bool) -> None:
        self._silent = silent
        self._is_reasoning = False
        self._is_within_line = False

    def show(self, part: ParsedReply) -> None:
        if part.reasoning and not self._silent:
            echo(part.reasoning, nl=False, err=True, dim=True)
            self._is_reasoning = True
        self.write(part.answer)
        for call in part.tool_calls:
            self.write("\n" if self._is_within_line else "")
            self.write(json.dumps(asdict(call), ensure_ascii=False))

    def write(self, text: str) -> None:
        if self._silent or not text:
            return
        if self._is_reasoning:
            echo(err=True)
        self._is_reasoning = False
        self._is_within_line = not text.endswith("\n")
        echo_answer(text)


class _Predicting(Partner):
    """A model that writes no text. Its task turns each input into predictions, such as the likeliest labels."""

    def __init__(self, task: Task, local: LocalModel, settings: Settings) -> None:
        self._task_name = task.name
        self._step = local.step
        self._as_json = settings.as_json
        self._predict = local.predictor()

    def respond(self, text: str) -> bool:
        try:
            with explained(self._task_name, key="model.task"):
                predictions = self._predict(text)
        except KeyboardInterrupt:
            return False
        for prediction in predictions:
            if self._as_json:
                echo(json.dumps({"step": self._step, **prediction.fields}))
            else:
                echo_answer(f"{prediction.text}\n")
        return True
