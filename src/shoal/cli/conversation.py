"""What ``shoal chat`` prints for a prompt: a streamed answer, or predictions such as a classifier's labels."""

from __future__ import annotations

import json
import re
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, replace

import typer

from shoal.core.prompts import Prompting
from shoal.core.tasks import load_task
from shoal.data.detokenizer import Detokenizer
from shoal.data.turns import ASSISTANT, USER, Turn
from shoal.errors import UserError
from shoal.models.decoding import Prompt
from shoal.runtime.launch.answering import Answerer, LocalModel, ModelSource, limited, prompting_of
from shoal.runtime.loop.chat import Reply
from shoal.tasks import Task
from shoal.utils.imports import explained
from shoal.utils.waiting import waiting

_CONTROL = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]")
"""What could move a terminal's cursor, change its state or reorder its text. Tabs and line ends cannot."""
_CUT_OFF = {
    "length": "the answer was cut off after {} tokens (--max-tokens, or the model's context)",
    "time": "the answer was cut off after {} tokens, so that the run's workers do not time out (run.wait_deadline)",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """The options of the command. `models` are "base" and "trained", in the order in which they answer."""

    system: str | None
    max_tokens: int
    temperature: float
    seed: int
    models: Sequence[str]
    raw: bool
    as_json: bool


class Partner(ABC):
    @abstractmethod
    def respond(self, text: str) -> bool:
        """Print the response to `text`. False if Ctrl-C stopped it, after which it is not part of the history."""

    def reset(self) -> None:  # noqa: B027 - optional
        """Forget the history."""

    def note(self, text: str) -> None:
        typer.echo(f"shoal: {harmless(' '.join(text.split()))}", err=True)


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
    if task.predicts:
        return _Predicting(task, source.local(), settings)
    prompting = prompting_of(job)
    prompting = replace(prompting, template=None, system=None) if settings.raw else prompting
    if settings.system and prompting.continues:
        raise UserError("the model continues text, without a chat template", key="--system", hint="leave it out")
    answerer = source.answerer()
    return _Writer(limited(prompting, job, answerer), answerer, settings)


def harmless(text: str) -> str:
    """`text` with control characters written as escapes, such as ``\\x1b``."""
    return _CONTROL.sub(lambda match: match[0].encode("unicode_escape").decode(), text)


class _Writer(Partner):
    """A model that writes text. Only one with a chat template has a history."""

    def __init__(self, prompting: Prompting, answerer: Answerer, settings: Settings) -> None:
        self._prompting = prompting
        self._answerer = answerer
        self._settings = settings
        self._continues = prompting.continues
        self.reset()

    def reset(self) -> None:
        self._histories = {model: list[Turn]() for model in self._settings.models}
        self._questions = 0

    def respond(self, text: str) -> bool:
        question = Turn(role=USER, content=text)
        try:
            answers = {model: self._answer(model, question) for model in self._histories}
        except KeyboardInterrupt:
            return False
        if self._prompting.template is not None:
            for model, answer in answers.items():
                self._histories[model] += [question, Turn(role=ASSISTANT, content=answer)]
        self._questions += 1
        return True

    def _answer(self, model: str, question: Turn) -> str:
        settings = self._settings
        prompt = self._prompt(model, question)
        began = time.monotonic()
        text = Detokenizer(self._prompting.tokenizer, prompt.ids if self._continues else ())
        show = (lambda _: None) if settings.as_json else _show
        show(f"{model}:\n" if len(settings.models) > 1 else "")
        tokens = list[int]()
        last = Reply()
        try:
            with closing(self._answerer([prompt])) as replies:
                for last in self._tokens(replies):
                    assert last.token is not None
                    show(question["content"] if self._continues and not tokens else "")
                    tokens.append(last.token)
                    show("" if last.ending == "end" else text.add(last.token))
        finally:
            show(text.rest() + "\n" if tokens else "")
        if settings.as_json:
            fields = {"model": model, "step": last.step, "text": text.whole(), "ending": last.ending, "tokens": tokens}
            typer.echo(json.dumps(fields | {"prompt_tokens": len(prompt.ids), "seconds": time.monotonic() - began}))
        elif last.ending in _CUT_OFF and not self._continues:
            self.note(_CUT_OFF[last.ending].format(f"{len(tokens):,}"))
        return text.whole()

    def _tokens(self, replies: Iterator[Reply]) -> Iterator[Reply]:
        """The replies that hold a token. Until the first one, say what the answer waits for."""
        with waiting("waiting for the first token", silent=self._settings.as_json) as progress:
            while (first := next(replies)).token is None:
                progress(0, 0, harmless(first.waiting))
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
        try:
            ids = prompting.ids([*system, *history, question])
            while history and len(ids) > context - min(settings.max_tokens, context // 2):
                del history[:2]
                ids = prompting.ids([*system, *history, question])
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


def _show(text: str) -> None:
    sys.stdout.write(harmless(text))
    sys.stdout.flush()


class _Predicting(Partner):
    """A model that writes no text. Its task turns each input into predictions, such as the likeliest labels."""

    def __init__(self, task: Task, local: LocalModel, settings: Settings) -> None:
        self._task_name = task.name
        self._step = local.step
        self._as_json = settings.as_json
        self._predict = task.predictor(local.model, local.device)

    def respond(self, text: str) -> bool:
        try:
            with explained(self._task_name, key="model.task"):
                predictions = self._predict(text)
        except KeyboardInterrupt:
            return False
        for prediction in predictions:
            if self._as_json:
                typer.echo(json.dumps({"step": self._step, **prediction.fields}))
            else:
                typer.echo(harmless(prediction.text))
        return True
