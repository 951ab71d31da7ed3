"""Turns the tokens of a request's answers into the responses of OpenAI's API."""

from __future__ import annotations

import json
import secrets
import time
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from shoal.data.chat.replies import ParsedReply
from shoal.data.chat.tool_calls import ToolCall
from shoal.data.turns import ASSISTANT
from shoal.inference.serving.requests import CompletionRequest
from shoal.models.generation.decoding import Prompt
from shoal.runtime.loop.chat_session import Reply

_CALL_ID_LENGTH = 9
"""Some templates accept no other."""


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


class ResponseChoice:
    """One answer, in the `parts` that were certain one after another. Stop texts do not apply to its reasoning."""

    def __init__(self, request: CompletionRequest, prompt: Prompt) -> None:
        self._reader = request.prompting.reader(prompt.ids, request.tools)
        self._stops = StopTexts(request.stop)
        self._most_calls = None if request.parallel_calls else 1
        self.parts = list[ParsedReply]()
        self.tokens = 0
        self.finish_reason: str | None = None

    def add(self, reply: Reply) -> bool:
        """Returns whether there is a new part. The last one has all tool calls."""
        if self.finish_reason is not None:
            return False
        self.tokens += reply.token is not None
        part = ParsedReply() if reply.token is None else self._reader.add(reply.token)
        if reply.ending:
            part = ParsedReply.joined([part, self._reader.finish()])
        part = ParsedReply(self._stops.add(part.answer), part.reasoning)
        if self._stops.is_reached:
            self.finish_reason = "stop"
        elif reply.ending:
            calls = self._reader.whole().tool_calls[: self._most_calls]
            part = replace(part, answer=part.answer + self._stops.held, tool_calls=calls)
            reason = "tool_calls" if calls else "stop"
            self.finish_reason = reason if reply.ending == "end" else "length"
        elif part == ParsedReply():
            return False
        self.parts.append(part)
        return True


class Response:
    """The JSON objects for one request to the model `name`."""

    def __init__(self, request: CompletionRequest, name: str, *, is_chat: bool) -> None:
        self.choices = [ResponseChoice(request, prompt) for prompt in request.prompts]
        self._prompt_tokens = request.prompt_tokens
        self._is_chat = is_chat
        identifier = f"{'chatcmpl' if is_chat else 'cmpl'}-{secrets.token_hex(12)}"
        self._header = {"id": identifier, "created": int(time.time()), "model": name}

    def whole(self) -> dict[str, Any]:
        choices = []
        for index, choice in enumerate(self.choices):
            reply = ParsedReply.joined(choice.parts)
            message = {"role": ASSISTANT, **_message(reply)}
            if reply.tool_calls and not reply.answer:
                message["content"] = None
            choices.append(self._choice(index, {"message": message} if self._is_chat else {"text": reply.answer}))
        return self._object("chat.completion", choices) | self._usage()

    def chunk(self, index: int) -> dict[str, Any]:
        """The latest part of one choice."""
        parts = self.choices[index].parts
        delta = _message(parts[-1])
        if len(parts) == 1:
            delta["role"] = ASSISTANT
        for position, call in enumerate(delta.get("tool_calls", ())):
            call["index"] = position
        choice = self._choice(index, {"delta": delta} if self._is_chat else {"text": parts[-1].answer})
        return self._object("chat.completion.chunk", [choice])

    def usage_chunk(self) -> dict[str, Any]:
        return self._object("chat.completion.chunk", []) | self._usage()

    def _choice(self, index: int, content: dict[str, Any]) -> dict[str, Any]:
        return {"index": index, **content, "logprobs": None, "finish_reason": self.choices[index].finish_reason}

    def _object(self, chat_kind: str, choices: list[dict[str, Any]]) -> dict[str, Any]:
        return {**self._header, "object": chat_kind if self._is_chat else "text_completion", "choices": choices}

    def _usage(self) -> dict[str, Any]:
        tokens = sum(choice.tokens for choice in self.choices)
        total = self._prompt_tokens + tokens
        return {"usage": {"prompt_tokens": self._prompt_tokens, "completion_tokens": tokens, "total_tokens": total}}


def _message(reply: ParsedReply) -> dict[str, Any]:
    message: dict[str, Any] = {"content": reply.answer}
    if reply.reasoning:
        message["reasoning_content"] = reply.reasoning
    if reply.tool_calls:
        message["tool_calls"] = [_call(call) for call in reply.tool_calls]
    return message


def _call(call: ToolCall) -> dict[str, Any]:
    function = {"name": call.name, "arguments": json.dumps(call.arguments, ensure_ascii=False)}
    return {"id": secrets.token_hex()[:_CALL_ID_LENGTH], "type": "function", "function": function}
