"""Chat templates: a conversation as text and as token ids, with the assistant's turns marked as learned. Finding the
conversation in a record belongs to `shoal.data.records`."""

from __future__ import annotations

from pathlib import Path

from shoal.data.chat.jinja import Jinja
from shoal.data.chat.plain import Plain
from shoal.data.chat.sources import read_template
from shoal.data.chat.template import Template
from shoal.data.tokenizer import Tokenizer

BUILT_IN = ("plain", "none")
"""Values of ``data.template`` that are not files."""


def load_template(name: str | None, tokenizer: Tokenizer, base: Path) -> Template:
    """The template that ``data.template`` selects.

    Args:
        name: "plain", "none", the path of a Jinja file relative to `base`, or None for the tokenizer's template if it
            has one and the plain one otherwise.

    Raises:
        UserError: the file cannot be read, or is not a template.
    """
    if name is not None and name not in BUILT_IN:
        return Jinja({"default": read_template(name, base)}, tokenizer)
    if name is None and tokenizer.templates:
        return Jinja(tokenizer.templates, tokenizer)
    return Plain(tokenizer, joined=name == "none")
