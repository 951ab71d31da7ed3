"""An Ollama Modelfile. Ollama's templates are Go templates, so one is derived from what the Jinja template renders."""

from __future__ import annotations

import re
import warnings
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from shoal.errors import Notice
from shoal.models.gguf.vocabulary import beginning

Render = Callable[[Sequence[str]], str]
"""Renders messages of these roles, each with `_TEXT` as its content, and the generation prompt."""

_TEXT = "8093716254"
_SYSTEM, _USER, _ASSISTANT = "system", "user", "assistant"
_PLAIN_TOKEN = re.compile(r"[\w<>|/\[\]▁｜.-]+")
"""A stop sequence that needs no escaping, for which a Modelfile has no syntax."""


@dataclass(frozen=True, slots=True)
class _Pieces:
    """The text around the contents of a conversation whose user and assistant take turns.

    Args:
        opening: before the first user message, if there is no system message.
        system: before and after a system message; None if the template takes none.
        asked, answered: after a user's and after an assistant's message.
        prompt: after the last user message.
    """

    opening: str
    system: tuple[str, str] | None
    asked: str
    answered: str
    prompt: str

    def render(self, roles: Sequence[str]) -> str:
        after = {_SYSTEM: self.system[1] if self.system else "", _USER: self.asked, _ASSISTANT: self.answered}
        first = self.system[0] if self.system and roles[0] == _SYSTEM else self.opening
        return _TEXT.join([first, *(after[role] for role in roles[:-1]), self.prompt])

    def in_go(self) -> str:
        before, after = self.system or (self.opening, "\n\n")  # without a system role, it precedes the question
        return (
            f"{{{{ if .System }}}}{_literal(before)}{{{{ .System }}}}{_literal(after)}"
            f"{{{{ else }}}}{_literal(self.opening)}{{{{ end }}}}\n"
            "{{- range $i, $m := .Messages }}\n"
            '{{- if eq .Role "user" }}{{ .Content }}{{ if eq (len (slice $.Messages $i)) 1 }}'
            f"{_literal(self.prompt)}{{{{ else }}}}{_literal(self.asked)}{{{{ end }}}}\n"
            f'{{{{- else if eq .Role "assistant" }}}}{{{{ .Content }}}}{_literal(self.answered)}{{{{ end }}}}\n'
            "{{- end }}"
        )


def modelfile(weights: str, tokenizer: Any, ends: Sequence[int], settings: Any, system: str | None = None) -> str:
    """The Modelfile for the GGUF file named `weights`, in the same folder.

    Args:
        ends: the ids that end an answer.
        settings: the contents of ``generation_config.json``.
        system: the default of the tokenizer's template, which is repeated as ``SYSTEM`` if it needs no escaping.
    """
    lines = [f"FROM ./{weights}"]
    if not tokenizer.chat_template:
        lines.append('TEMPLATE """{{ .Prompt }}"""')
    elif (pieces := _pieces(_renderer(tokenizer))) is not None:
        lines.append(f'TEMPLATE """{pieces.in_go()}"""')
    else:
        warnings.warn("the chat template cannot be translated: add a TEMPLATE to the Modelfile", Notice, stacklevel=2)
    if system and tokenizer.chat_template and '"""' not in system and not system.endswith('"'):
        lines.append(f'SYSTEM """{system}"""')
    lines += [f'PARAMETER stop "{token}"' for token in tokenizer.convert_ids_to_tokens(ends) if _plain(token)]
    numbers = {"temperature": None, "top_p": None, "top_k": None, "repetition_penalty": 1.0} | settings
    for key, theirs in (("temperature",) * 2, ("top_p",) * 2, ("top_k",) * 2, ("repetition_penalty", "repeat_penalty")):
        lines += [f"PARAMETER {theirs} {numbers[key]}"] if isinstance(numbers[key], int | float) else []
    return "\n".join(lines) + "\n"


def _plain(token: str | None) -> bool:
    return token is not None and _PLAIN_TOKEN.fullmatch(token) is not None


def _renderer(tokenizer: Any) -> Render:
    """Without the beginning-of-text token, if Ollama adds it. A conversation that the template refuses is empty."""
    begin = "" if (first := beginning(tokenizer)) is None else tokenizer.decode([first])

    def render(roles: Sequence[str]) -> str:
        messages = [{"role": role, "content": _TEXT} for role in roles]
        try:
            return tokenizer.apply_chat_template(messages, tokenize=False, add_generation_prompt=True).removeprefix(
                begin
            )
        except Exception:  # a template may raise anything
            return ""

    return render


def _pieces(render: Render) -> _Pieces | None:
    """None if the template is more than fixed text around each message."""
    turns = [_USER, _ASSISTANT, _USER]
    plain, led = render(turns).split(_TEXT), render([_SYSTEM, _USER]).split(_TEXT)
    if len(plain) != 4:
        return None
    found = _Pieces(plain[0], (led[0], led[1]) if len(led) == 3 else None, *plain[1:])
    trials = [[_USER], [_USER, _ASSISTANT, *turns], *([[_SYSTEM, *turns]] if found.system else [])]
    return found if all(found.render(roles) == render(roles) for roles in trials) else None


def _literal(text: str) -> str:
    """`text` as a Go string constant. It has no quote, so it cannot end the TEMPLATE, and no action is run in it."""
    escaped = "".join(
        c if c.isprintable() and c not in '"\\{}' else "\\n" if c == "\n" else f"\\U{ord(c):08x}" for c in text
    )
    return f'{{{{ "{escaped}" }}}}' if text else ""
