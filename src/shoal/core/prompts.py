"""How a job's model is prompted, and how its replies are read. Answers and exports use what training used."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Any

from shoal.core.inputs import has_prompts
from shoal.core.tasks import load_task
from shoal.data import Corpus
from shoal.data.chat import Template, load_template
from shoal.data.chat.replies import ParsedReply, ReplyParser
from shoal.data.chat.tool_calls import Tools
from shoal.data.detokenizer import Detokenizer
from shoal.data.records.system_prompts import system_prompt_of
from shoal.data.records.template_usage import TemplateUsage, template_usage_of
from shoal.data.tokenizer import Tokenizer, load_tokenizer
from shoal.data.turns import SYSTEM, Conversation, Turn
from shoal.job import Job, published
from shoal.job.phases import trains_own_model
from shoal.models.generation.decoding import Prompt

MAX_TOKENS = 1024
"""Of an answer, unless the user sets a limit or training had a higher one."""


class ReplyReader:
    """Parses the tokens of one reply as they arrive. The `silent` ones have no text."""

    def __init__(self, text: Detokenizer, parser: ReplyParser, silent: Sequence[int]) -> None:
        self._text = text
        self._parser = parser
        self._silent = silent
        self._parts = list[ParsedReply]()

    def add(self, token: int) -> ParsedReply:
        """What has become certain."""
        self._parts.append(ParsedReply() if token in self._silent else self._parser.feed(self._text.add(token)))
        return self._parts[-1]

    def finish(self) -> ParsedReply:
        """What was held back."""
        self._parts.append(ParsedReply.joined([self._parser.feed(self._text.rest()), self._parser.finish()]))
        return self._parts[-1]

    def whole(self) -> ParsedReply:
        """All that it has returned."""
        return ParsedReply.joined(self._parts)


@dataclass(frozen=True, slots=True, kw_only=True)
class Prompting:
    """A job's tokenizer and chat template.

    Args:
        template: None for a model that knows no conversations, and only continues or answers a text.
        translates: the model is an encoder-decoder.
        ends: the ids that end an answer; first the one that was learned.
        context: the most tokens that the model can see.
        system: the system prompt with which it was trained.
        slides: the model goes on with the latest tokens when its context is full.
        usage: the template variables and the features of training.
        max_tokens: the default limit of an answer.
    """

    tokenizer: Tokenizer
    template: Template | None
    translates: bool
    ends: tuple[int, ...]
    context: int
    system: str | None = None
    slides: bool = False
    usage: TemplateUsage = field(default_factory=TemplateUsage)
    max_tokens: int = MAX_TOKENS

    def with_system(self, turns: Sequence[Turn], system: str | None = None) -> list[Turn]:
        """`turns` after the system prompt `system`, or by default that of training. An empty one is left out."""
        text = self.system if system is None else system
        return [Turn(role=SYSTEM, content=text), *turns] if text else [*turns]

    def ids(self, turns: Sequence[Turn], tools: Tools = (), variables: Mapping[str, Any] | None = None) -> list[int]:
        """The model's input for answering `turns`. `variables` override those of training.

        Raises:
            ValueError: the template does not accept them.
        """
        if self.template is not None:
            conversation = Conversation(turns, tools, {**self.usage.variables, **(variables or {})})
            return self.template.encode(conversation, generation_prompt=True)[0].tolist()
        text = "\n\n".join(turn["content"] for turn in turns).encode(errors="replace").decode()
        if self.translates and (library := getattr(self.tokenizer, "transformers", None)) is not None:
            return library.encode(text, verbose=False)
        return [*self.tokenizer.begin, *self.tokenizer.encode(text)]

    @property
    def continues(self) -> bool:
        """Whether an answer is the continuation of its prompt's text."""
        return self.template is None and not self.translates

    @property
    def takes_tools(self) -> bool:
        return self.template is not None and self.template.reads_calls

    def prompt(self, ids: Sequence[int], max_tokens: int | None = None) -> Prompt:
        """The greedy request for `ids`, with as many of `max_tokens` as the context has room for.

        Raises:
            ValueError: it has none; the text continues a sentence that begins with the prompt.
        """
        context = self.context
        max_tokens = max_tokens or self.max_tokens
        room = max_tokens if self.slides else context - (0 if self.translates else len(ids))
        if not ids or room < 1 or (self.translates and len(ids) > context):
            raise ValueError(f"has {len(ids):,} tokens, and the model takes 1 to {context - 1:,}")
        return Prompt(ids=tuple(ids), max_tokens=min(max_tokens, room), context=context, stop=self.ends)

    def reader(self, ids: Sequence[int], tools: Tools | None = ()) -> ReplyReader:
        """For the reply to the prompt `ids`. With `tools` None, calls stay in the answer."""
        parser = ReplyParser() if self.template is None else self.template.parser(self.tokenizer.decode(ids), tools)
        silent = (*self.ends, *self.tokenizer.begin) if self.translates else self.ends
        return ReplyReader(Detokenizer(self.tokenizer, ids if self.continues else ()), parser, silent)

    def reply(self, ids: Sequence[int], tokens: Sequence[int], tools: Tools | None = ()) -> ParsedReply:
        """The message in the `tokens` that follow the prompt `ids`, up to the first end token."""
        reader = self.reader(ids, tools)
        for token in takewhile(lambda token: token not in self.ends, tokens):
            reader.add(token)
        reader.finish()
        return reader.whole()


def tokenizer_of(job: Job) -> Tokenizer:
    return load_tokenizer(published.tokenizer(job), job.base)


def prompting(job: Job, corpus: Corpus) -> Prompting:
    """For a job with one of the `published.TEXT_SOURCES`.

    Raises:
        UserError: its tokenizer or template cannot be read.
    """
    tokenizer = tokenizer_of(job)
    task = load_task(job)
    template = None
    if task.generates and not task.translates:
        knows_template = tokenizer.templates and not trains_own_model(job)
        chats = job.data.template is not None or task.always_chats or has_prompts(corpus) or knows_template
        template = load_template(job.data.template, tokenizer, job.base) if chats else None
    config = published.configuration(job)
    config |= config.get("text_config") or {}
    saved = generation_settings(job).get("eos_token_id", config.get("eos_token_id"))
    ends = [*tokenizer.end, *(saved if isinstance(saved, list) else [saved])]
    if template is not None:
        ends = [*template.end_ids, *ends]
    return Prompting(
        tokenizer=tokenizer,
        template=template,
        translates=task.translates,
        ends=tuple(dict.fromkeys(end for end in ends if isinstance(end, int) and 0 <= end < tokenizer.vocab)),
        context=published.context_length(job),
        system=system_prompt_of(corpus) or job.data.system,
        slides=job.model.pretrained is None or trains_own_model(job),
        usage=template_usage_of(corpus),
        max_tokens=max(MAX_TOKENS, job.data.sequence, job.grpo.max_tokens),
    )


def generation_settings(job: Job) -> dict[str, Any]:
    """The pretrained model's ``generation_config.json``; empty if it has no readable one."""
    if job.model.pretrained is not None:
        with suppress(OSError, ValueError, TypeError):
            return {**json.loads((published.model_folder(job) / "generation_config.json").read_bytes())}
    return {}
