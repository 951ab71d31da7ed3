"""The grammar of a reply with a JSON schema or a required tool call, in the markers of the model's template."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from itertools import groupby
from typing import Any

from shoal.data.chat.markers import atoms
from shoal.data.chat.reply_format import ReplyFormat
from shoal.data.chat.tool_calls import ArgumentTags, CallFormat, alternatives_of, types_of, values_of
from shoal.data.tokenizer import Tokenizer
from shoal.inference.serving.parameters import Function

MOST_CHARACTERS = 4_000_000
"""Of a grammar. Each argument between tags has its own copy of the definitions."""
_ANY_TEXT = "/(?s:.*)/"
_JSON_LEXEME = re.compile(r'"[^"]*"|[:,] ?|.', re.DOTALL)
_JSON_STYLE = {"whitespace_flexible": False, "item_separator": ", ?", "key_separator": ": ?", "coerce_one_of": True}
"""With free white space, a model may write nothing else."""


class Grammar:
    """Builds one in llguidance's Lark syntax. Its methods return expressions, and may raise `ValueError`.

    Args:
        vocabulary: the ``LLTokenizer``. It matches special tokens by their id, never by their text.
    """

    def __init__(self, markers: ReplyFormat, tokenizer: Tokenizer, vocabulary: Any) -> None:
        self._markers = markers
        self._tokenizer = tokenizer
        self._vocabulary = vocabulary
        self._rules = list[str]()
        self._characters = 0

    def source(self, choices: Sequence[str], prompt: str, *, may_reason: bool) -> str:
        """The grammar of a reply to `prompt` that is one of `choices`. The reasoning before it is free."""
        markers = self._markers
        reasoning = ""
        if markers.is_reasoning_after(prompt):
            reasoning = self._reasoning()
        elif may_reason:
            reasoning = f"({self._literal(markers.reasoning_opening)} {self._reasoning()})?"
        return "\n".join([f"start: {reasoning} ({' | '.join(choices)})", *self._rules])

    def json_answer(self, schema: Mapping[str, Any]) -> str:
        return f"{self._literal(self._markers.answer_opening)} {self._json(schema)}"

    def text_answer(self, notation: CallFormat) -> str:
        """Any answer that holds no call."""
        if notation.is_bare:
            return r"/[^\s{\[](?s:.*)/"
        if self._markers.answer_opening.strip():
            return f"{self._literal(self._markers.answer_opening)} {_ANY_TEXT}"
        tag = json.dumps(atoms(notation.opening.strip())[0])
        self._rules.append(f"TEXT: /(?s:.+)/ & ~({_ANY_TEXT} {tag} {_ANY_TEXT})")
        return "TEXT"

    def calls(self, notation: CallFormat, functions: Sequence[Function], *, parallel: bool) -> str:
        arguments = dict[str, str]()
        for function in functions:
            schema = {"type": "object", "additionalProperties": False, **(function.parameters or {})}
            tags = notation.tags
            arguments[notation.head(function.name)] = self._tagged(tags, schema) if tags else self._json(schema)

        def call_after(marker: str) -> str:
            # The lexer is greedy, so a call that begins like a JSON answer must be divided like one.
            divide = _JSON_LEXEME.findall if notation.is_bare else lambda text: [text]
            choices = ([*map(self._literal, divide(marker + name)), rule] for name, rule in arguments.items())
            return f"({' | '.join(map(' '.join, choices))})"

        more = f"{call_after(notation.separator)}*" if parallel and notation.separator else ""
        return f"{call_after(notation.opening)} {more} {self._literal(notation.closing)}"

    def _tagged(self, tags: ArgumentTags, schema: Mapping[str, Any]) -> str:
        properties = schema.get("properties", {})
        required = schema.get("required", [])
        is_table = isinstance(properties, dict) and all(isinstance(value, dict) for value in properties.values())
        if not is_table or not isinstance(required, list):
            raise ValueError("parameters need a table of properties, and a list of the required ones")
        arguments = []
        for name, argument in properties.items():
            value = self._tagged_value(tags, {"$defs": schema.get("$defs", {}), **argument})
            expression = f"({self._literal(tags.opening + name + tags.middle)} {value})"
            arguments.append(expression if name in required else f"{expression}?")
        return " ".join(arguments)

    def _tagged_value(self, tags: ArgumentTags, schema: Mapping[str, Any]) -> str:
        """Text has no quotes between tags."""
        typed = [each for each in alternatives_of(schema, schema) if "type" in each]
        free_types = [each["type"] for each in typed if "enum" not in each and "const" not in each]
        if (values := values_of(schema, schema)) and all(name == "null" for name in free_types):
            values += [None] * bool(free_types)
            texts = [value if isinstance(value, str) else json.dumps(value) for value in values]
            return f"({' | '.join(self._literal(text + tags.closing) for text in texts)})"
        if "string" in types_of(schema, schema):
            return self._text_until(tags.closing)
        return f"{self._json(schema)} {self._literal(tags.closing)}"

    def _reasoning(self) -> str:
        return f"{self._text_until(self._markers.reasoning_closing)} {self._literal(self._markers.bridge)}"

    def _text_until(self, marker: str) -> str:
        """Any text, and then `marker`."""
        first, *rest = atoms(marker.lstrip())
        if self._special(first) is not None:
            return f"{_ANY_TEXT} {self._literal(marker.lstrip())}"
        return f"{self._rule(f'{_ANY_TEXT} {json.dumps(first)}', '[lazy]')} {self._literal(''.join(rest))}"

    def _json(self, schema: Mapping[str, Any]) -> str:
        return self._rule("%json " + json.dumps({**schema, "x-guidance": _JSON_STYLE}))

    def _rule(self, expression: str, attributes: str = "") -> str:
        self._characters += len(expression)
        if self._characters > MOST_CHARACTERS:
            raise ValueError(f"the schemas make a grammar of more than {MOST_CHARACTERS:,} characters")
        name = f"rule{len(self._rules)}"
        self._rules.append(f"{name}{attributes}: {expression}")
        return name

    def _literal(self, text: str) -> str:
        pieces = list[str]()
        for token, group in groupby(atoms(text), self._special):
            run = list(group)
            pieces += [json.dumps("".join(run))] if token is None else [f"<[{token}]>"] * len(run)
        return " ".join(pieces)

    def _special(self, atom: str) -> int | None:
        ids = self._tokenizer.encode(atom)
        return ids[0] if len(ids) == 1 and self._vocabulary.is_special_token(ids[0]) else None
