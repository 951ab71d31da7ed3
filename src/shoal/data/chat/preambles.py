"""Jinja source around a chat template, with which other programs render a conversation as Shoal does."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from typing import Any

from shoal.data.chat.reply_format import THINKING

TOOLS, CALLS, RESULTS, REASONING = "tools", "tool calls", "tool results", "reasoning"
"""Features of a conversation that not every template renders."""

_INLINING = {
    REASONING: r"""
{% if turn.reasoning_content %}
{% set inlined.text = '<think>\n' + (turn.reasoning_content | trim) + '\n</think>\n\n' + inlined.text %}
{% endif %}""",
    CALLS: r"""
{% for call in turn.tool_calls or [] %}
{% set arguments = call.function.arguments if call.function.arguments is string else call.function.arguments | tojson %}
{% set table = '{"name": ' + (call.function.name | tojson) + ', "arguments": ' + arguments + '}' %}
{% set inlined.text = inlined.text + ('\n' if inlined.text else '') + '<tool_call>\n' + table + '\n</tool_call>' %}
{% endfor %}""",
    RESULTS: r"""
{% if turn.role == 'tool' %}
{% set inlined.role = 'user' %}
{% set inlined.text = '<tool_response>\n' + inlined.text + '\n</tool_response>' %}
{% if inlined.turns and inlined.turns[-1].role == 'user' %}
{% set inlined.text = inlined.turns[-1].content + '\n' + inlined.text %}
{% set inlined.turns = inlined.turns[:-1] %}
{% endif %}
{% endif %}""",
    TOOLS: r"""
{% if inlined.tools and loop.first %}
{% set listed %}<tools>
{% for tool in inlined.tools %}{{ (tool | tojson) + '\n' }}{% endfor %}</tools>{% endset %}
{% if inlined.role == 'system' %}
{% set inlined.text = inlined.text + '\n\n' + listed %}
{% elif inlined.role == 'user' %}
{% set inlined.text = listed + '\n\n' + inlined.text %}
{% else %}
{% set inlined.turns = [{'role': 'user', 'content': listed}] %}
{% endif %}
{% endif %}""",
}
_EACH_TURN = """{% set inlined = namespace(turns=[], role='', text='', tools=tools) %}
{% for turn in messages %}
{% set inlined.role = turn.role %}
{% set inlined.text = turn.content or '' %}STEPS
{% if inlined.text == turn.content %}
{% set inlined.turns = inlined.turns + [turn] %}
{% elif KEEPS_CALLS and turn.tool_calls %}
{% set inlined.turns = inlined.turns + [{'role': turn.role, 'content': inlined.text, 'tool_calls': turn.tool_calls}] %}
{% else %}
{% set inlined.turns = inlined.turns + [{'role': inlined.role, 'content': inlined.text}] %}
{% endif %}
{% endfor %}
{% set messages = inlined.turns %}
"""


def inlining(features: Collection[str]) -> str:
    """The counterpart of `shoal.data.chat.template.inlined`."""
    if not features:
        return ""
    steps = "".join(source for feature, source in _INLINING.items() if feature in features)
    source = _EACH_TURN.replace("STEPS", steps).replace("KEEPS_CALLS", literal(CALLS not in features))
    return source + "{% set tools = none %}\n" if TOOLS in features else source


def default_system(message: Mapping[str, Any]) -> str:
    """Gives this system `message` to a conversation that has none."""
    condition = "{% if not messages or messages[0]['role'] != 'system' %}"
    return condition + "{% set messages = [" + literal(message) + "] + messages %}{% endif %}\n"


def default_variables(variables: Mapping[str, Any]) -> str:
    return "".join(
        f"{{% if {name} is not defined %}}{{% set {name} = {literal(value)} %}}{{% endif %}}\n"
        for name, value in variables.items()
        if name.isidentifier()
    )


def with_thinking_switch(source: str, prompt: str, opening: str) -> str:
    """`source`, which writes `opening` instead of its generation `prompt` if thinking is off."""
    condition = f"add_generation_prompt and {THINKING} is defined and not {THINKING}"
    suppression = ""
    if not opening.startswith(prompt):
        condition += " and messages[-1]['role'] == 'user'"  # a tool's result may be followed by other text
        suppression = "{% if skips_thinking %}{% set add_generation_prompt = false %}{% endif %}\n"
    ending = "{{ " + literal(opening.removeprefix(prompt)) + " if skips_thinking else '' }}"
    return "{% set skips_thinking = " + condition + " %}\n" + suppression + source.removesuffix("\n") + ending


def literal(value: Any) -> str:
    """A value of JSON as a Jinja expression."""
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{literal(key)}: {literal(item)}" for key, item in value.items()) + "}"
    if isinstance(value, list):
        return "[" + ", ".join(map(literal, value)) + "]"
    return "none" if value is None else json.dumps(value, ensure_ascii=False, default=str)
