"""The requests and responses of OpenAI's chat completions and completions."""

from __future__ import annotations

import secrets
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Annotated, Any

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from shoal.core.prompts import Prompting
from shoal.data.content import is_attachment
from shoal.data.turns import ASSISTANT, SYSTEM, USER, Turn, oddities, read_turns
from shoal.models.decoding import Prompt

MAX_TOKENS = 1024
"""Of an answer, unless the request has a limit."""
LOWEST_TEMPERATURE = 1e-4
"""A lower one takes the most likely token, since dividing by it could overflow."""
_NEUTRAL: Mapping[str, Sequence[Any]] = {
    "n": (1,),
    "best_of": (1,),
    "echo": (False,),
    "suffix": ("",),
    "logprobs": (False,),
    "logit_bias": ({},),
    "frequency_penalty": (0,),
    "presence_penalty": (0,),
    "tools": ([],),
    "functions": ([],),
    "response_format": ({"type": "text"},),
}
"""Parameters that are not supported, with the values that change nothing."""
_Stop = Annotated[str, Field(min_length=1, max_length=1000)]


class Refusal(Exception):
    """A request that is answered with an error."""

    def __init__(self, status: int, message: str, parameter: str | None = None) -> None:
        super().__init__(message)
        self.status = status
        self.parameter = parameter

    def body(self) -> dict[str, Any]:
        kind = "server_error" if self.status >= 500 else "invalid_request_error"
        return {"error": {"message": str(self), "type": kind, "param": self.parameter, "code": None}}


class _StreamOptions(BaseModel):
    include_usage: bool | None = None


class _Body(BaseModel):
    """Any model's name is accepted, since there is only one model."""

    model_config = ConfigDict(extra="allow")
    messages: list[dict[str, Any]] | None = Field(default=None, min_length=1)
    prompt: str | Annotated[list[str], Field(min_length=1, max_length=1)] | None = None
    max_tokens: int | None = Field(default=None, ge=1)
    max_completion_tokens: int | None = Field(default=None, ge=1)
    temperature: float | None = Field(default=None, ge=0, le=2)
    top_p: float | None = Field(default=None, ge=0, le=1)
    seed: int | None = None
    stop: _Stop | Annotated[list[_Stop], Field(max_length=16)] | None = None
    stream: bool | None = None
    stream_options: _StreamOptions | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class CompletionRequest:
    """A checked request.

    Args:
        continues: the answer continues the prompt's text.
        stop: texts before which the answer ends.
    """

    prompt: Prompt
    continues: bool
    stop: Sequence[str]
    streams: bool
    streams_usage: bool


def parse(content: bytes, prompting: Prompting, *, is_chat: bool) -> CompletionRequest:
    """Raises `Refusal` if the request cannot be answered as it is."""
    try:
        body = _Body.model_validate_json(content)
    except ValidationError as error:
        first = error.errors(include_input=False)[0]
        parameter = str(first["loc"][0]) if first["loc"] else None
        raise Refusal(400, f"{parameter or 'the request'}: {first['msg']}", parameter) from None
    for name, value in (body.model_extra or {}).items():
        if name in _NEUTRAL and value is not None and value not in _NEUTRAL[name]:
            raise Refusal(400, f"{name} is not supported; leave it out", name)
    parameter = "messages" if is_chat else "prompt"
    if getattr(body, parameter) is None:
        raise Refusal(400, f"{parameter} is missing", parameter)
    if not is_chat:
        prompting = replace(prompting, template=None)
    try:
        ids = prompting.ids(
            _turns(body, prompting) if is_chat else [Turn(role=USER, content="".join(body.prompt or ()))]
        )
        prompt = prompting.prompt(ids, body.max_completion_tokens or body.max_tokens or MAX_TOKENS)
    except ValueError as error:
        raise Refusal(400, f"the {'conversation' if is_chat else 'prompt'} {error}", parameter) from None
    temperature = body.temperature if body.temperature and body.temperature >= LOWEST_TEMPERATURE else 0.0
    seed = secrets.randbits(62) if body.seed is None else body.seed % 2**62
    return CompletionRequest(
        prompt=replace(prompt, temperature=temperature, top_p=body.top_p, seed=seed),
        continues=prompting.continues,
        stop=[body.stop] if isinstance(body.stop, str) else body.stop or [],
        streams=bool(body.stream),
        streams_usage=bool(body.stream_options and body.stream_options.include_usage),
    )


def _turns(body: _Body, prompting: Prompting) -> list[Turn]:
    """The messages, after the system prompt of training unless they have one. An empty one is left out."""
    ignored = list[str]()
    turns = read_turns(body.messages or [], ignored)
    if attachments := [name for name in ignored if is_attachment(name)]:
        raise ValueError(f"has {attachments[0][:40]}, and the model reads only text")
    if problems := oddities(turns):
        raise ValueError(f"cannot be read: {problems[0]}")
    if turns and turns[0]["role"] == SYSTEM:
        return prompting.with_system(turns[1:], turns[0]["content"])
    return prompting.with_system(turns)


class StopTexts:
    """Cuts a growing text before the first of `stops`, and holds back what may be the beginning of one."""

    def __init__(self, stops: Sequence[str]) -> None:
        self._stops = stops
        self.held = ""
        self.is_reached = False

    def add(self, text: str) -> str:
        """The part of the text so far that is certain, and has not been returned yet."""
        text = self.held + text
        if starts := [start for stop in self._stops if (start := text.find(stop)) >= 0]:
            self.is_reached = True
            self.held = ""
            return text[: min(starts)]
        tails = (start for start in range(len(text)) if any(stop.startswith(text[start:]) for stop in self._stops))
        certain = next(tails, len(text))
        self.held = text[certain:]
        return text[:certain]


@dataclass(frozen=True, slots=True, kw_only=True)
class Response:
    """The JSON objects of one answer."""

    model: str
    is_chat: bool
    prompt_tokens: int
    identifier: str = field(default_factory=lambda: secrets.token_hex(12))
    created: int = field(default_factory=lambda: int(time.time()))

    def whole(self, text: str, finish_reason: str, tokens: int) -> dict[str, Any]:
        content = {"message": {"role": ASSISTANT, "content": text}} if self.is_chat else {"text": text}
        return self._object([_choice(content, finish_reason)], is_chunk=False) | self._usage(tokens)

    def chunk(self, text: str, finish_reason: str | None, *, is_first: bool) -> dict[str, Any]:
        delta = {"role": ASSISTANT, "content": text} if is_first else {"content": text}
        return self._object(
            [_choice({"delta": delta} if self.is_chat else {"text": text}, finish_reason)], is_chunk=True
        )

    def usage_chunk(self, tokens: int) -> dict[str, Any]:
        return self._object([], is_chunk=True) | self._usage(tokens)

    def _object(self, choices: list[dict[str, Any]], *, is_chunk: bool) -> dict[str, Any]:
        chat_kind = "chat.completion.chunk" if is_chunk else "chat.completion"
        return {
            "id": f"{'chatcmpl' if self.is_chat else 'cmpl'}-{self.identifier}",
            "object": chat_kind if self.is_chat else "text_completion",
            "created": self.created,
            "model": self.model,
            "choices": choices,
        }

    def _usage(self, tokens: int) -> dict[str, Any]:
        total = self.prompt_tokens + tokens
        return {"usage": {"prompt_tokens": self.prompt_tokens, "completion_tokens": tokens, "total_tokens": total}}


def _choice(content: Mapping[str, Any], finish_reason: str | None) -> dict[str, Any]:
    return {"index": 0, **content, "logprobs": None, "finish_reason": finish_reason}
