"""Reads tool calls in the notation of a chat template: arguments as a JSON object, or each between tags."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from shoal.data.chat.markers import after, pattern

Tools = Sequence[Mapping[str, Any]]
"""JSON schemas of functions, as OpenAI's API and chat templates take them."""
NAME = re.compile(r"[\w.-]+")
NAME_STAND_IN = "f2958"
_PYTHON_CONSTANTS = {"True": True, "False": False, "None": None}


@dataclass(frozen=True, slots=True)
class ToolCall:
    name: str
    arguments: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class ArgumentTags:
    """The markers before an argument's name, between its name and its value, and after the value."""

    opening: str
    middle: str
    closing: str


@dataclass(frozen=True, slots=True, kw_only=True)
class CallFormat:
    """The markers in ``opening NAME middle ARGUMENTS separator NAME middle ARGUMENTS closing``.

    Args:
        separator: None if the template writes only one call.
        tags: None if the arguments are a JSON object.
    """

    opening: str
    middle: str
    separator: str | None
    closing: str
    tags: ArgumentTags | None = None

    @property
    def is_bare(self) -> bool:
        """Whether a call is plain JSON, and so counts only at the beginning of a reply."""
        return "".join(self.opening.split()).startswith(("{", "[{"))

    def head(self, name: str) -> str:
        """`name` and the marker after it, in which some templates repeat it."""
        return name + self.middle.replace(NAME_STAND_IN, name)

    def read(self, text: str, tools: Tools) -> tuple[list[ToolCall], str]:
        """The calls at the beginning of `text`, and the rest of it. Malformed or incomplete calls stay text."""
        calls = list[ToolCall]()
        with suppress(ValueError, RecursionError):
            rest = _skip(self.opening, text)
            while name := NAME.match(rest := rest.lstrip()):
                arguments, rest = self._arguments(_skip(self.head(name[0]), rest), parameters_of(name[0], tools))
                calls.append(ToolCall(name[0], arguments))
                following = after(self.separator or self.closing + self.opening, rest)
                if not following:
                    return calls, _skip(self.closing, rest)
                rest = following
        return [], text

    def _arguments(self, text: str, schema: Mapping[str, Any]) -> tuple[dict[str, Any], str]:
        tags = self.tags
        if tags is None:
            text = text.lstrip()
            table, end = json.JSONDecoder(strict=False).raw_decode(text)
            if not isinstance(table, dict):
                raise ValueError("the arguments are not an object")
            return table, text[end:]
        arguments = dict[str, Any]()
        space_before = tags.middle.removeprefix(tags.middle.rstrip())
        space_after = tags.closing.removesuffix(tags.closing.lstrip())
        while (rest := after(tags.opening, text)) is not None:
            name, rest = pattern(tags.middle).split(rest, maxsplit=1)
            value, text = pattern(tags.closing).split(rest, maxsplit=1)
            value = value.removeprefix(space_before).removesuffix(space_after)
            arguments[name.strip()] = value if _is_text(schema, name.strip(), value) else _literal(value)
        return arguments, text


def function_of(tool: Mapping[str, Any]) -> Mapping[str, Any]:
    """Its name, description and parameters. Datasets often leave the outer table out."""
    function = tool.get("function")
    return function if isinstance(function, Mapping) else tool


def parameters_of(name: str, tools: Tools) -> Mapping[str, Any]:
    """The schema of the arguments of the tool `name`; empty if it has none."""
    schemas = (function.get("parameters") for function in map(function_of, tools) if function.get("name") == name)
    return next((schema for schema in schemas if isinstance(schema, Mapping)), {})


def alternatives_of(schema: Any, root: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """`schema`, and the schemas that it combines or refers to in `root`. Each is listed once, since they may recur."""
    found = dict[int, Mapping[str, Any]]()
    pending = [schema]
    while pending:
        each = pending.pop()
        if not isinstance(each, Mapping) or id(each) in found:
            continue
        found[id(each)] = each
        pending.append(_referred_to(each.get("$ref"), root))
        for key in ("anyOf", "oneOf", "allOf"):
            pending += reversed(each[key]) if isinstance(each.get(key), list) else ()
    return [*found.values()]


def _referred_to(reference: Any, root: Mapping[str, Any]) -> Any:
    """None unless it is a pointer such as "#/$defs/Size" into `root`."""
    if not isinstance(reference, str) or not reference.startswith("#/"):
        return None
    found: Any = root
    for key in reference.split("/")[1:]:
        found = found.get(key.replace("~1", "/").replace("~0", "~")) if isinstance(found, Mapping) else None
    return found


def types_of(schema: Any, root: Mapping[str, Any]) -> list[Any]:
    """The JSON types that the `alternatives_of` `schema` name."""
    names = [each.get("type", []) for each in alternatives_of(schema, root)]
    return [name for some in names for name in (some if isinstance(some, list) else [some])]


def values_of(schema: Any, root: Mapping[str, Any]) -> list[Any]:
    """The values that they list."""
    values = list[Any]()
    for each in alternatives_of(schema, root):
        values += each["enum"] if isinstance(each.get("enum"), list) else ()
        values += [each["const"]] if "const" in each else ()
    return values


def _skip(marker: str, text: str) -> str:
    if (rest := after(marker, text)) is None:
        raise ValueError(f"{marker!r} is missing")
    return rest


def _is_text(schema: Mapping[str, Any], name: str, value: str) -> bool:
    """Between tags, only the schema tells the text "12" from the number."""
    with suppress(LookupError, TypeError):
        argument = schema["properties"][name]
        types = types_of(argument, schema)
        is_string = "string" in types and not ("null" in types and _literal(value) is None)
        return is_string or value in values_of(argument, schema)
    return False


def _literal(value: str) -> Any:
    with suppress(ValueError):
        return json.loads(value)
    return _PYTHON_CONSTANTS.get(value, value)
