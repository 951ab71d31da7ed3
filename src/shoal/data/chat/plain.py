"""The template of a tokenizer that has none:

<beginning of text>user:
What is a shoal?

assistant:
Many fish.<end of text>
"""

from __future__ import annotations

from shoal.data.chat.preambles import CALLS, REASONING, TOOLS, literal
from shoal.data.chat.template import Template, features_of, inlined
from shoal.data.tokenizer import Part, Tokenizer
from shoal.data.turns import ASSISTANT, Conversation


class Plain(Template):
    """Writes each turn below its role; with `joined`, concatenates the texts without roles.

    Joined texts are tokenised as the tokenizer does a single text, with its beginning-of-text ids before them.
    """

    def __init__(self, tokenizer: Tokenizer, *, joined: bool = False) -> None:
        self.tokenizer, self._joined, self.digest = tokenizer, joined, "joined" if joined else "plain"
        self._begin, self._end = tokenizer.decode(tokenizer.begin), tokenizer.decode(tokenizer.end) or "\n\n"
        self._between = "" if joined else "\n\n"
        self.opening = tokenizer.begin if joined else ()
        self.source = self._as_jinja()

    def prompt(self, conversation: Conversation) -> str:
        return "".join(text for text, _ in self._parts(conversation, [])) + self._heading(ASSISTANT)

    def _parts(self, conversation: Conversation, notes: list[str]) -> list[Part]:
        parts: list[Part] = [(self._begin, False)] if self._begin and not self._joined else []
        for turn in inlined(conversation, {TOOLS, CALLS, REASONING} & {*features_of(conversation)}).turns:
            answer = turn["role"] == ASSISTANT
            if not self._joined:
                parts.append((self._heading(turn["role"]), False))
            ending = self._end if answer else self._between
            parts.append((turn["content"] + ending, answer and turn.get("learned", True)))
        return parts

    def _heading(self, role: str) -> str:
        return "" if self._joined else f"{role}:\n"

    def _as_jinja(self) -> str:
        """The same rendering of roles and contents. Special tokens are literals, because not all have a variable."""
        end = "eos_token" if self._end == "\0" else literal(self._end)  # an export names byte 0 as a special token
        heading = "" if self._joined else "{{ message['role'] + ':\\n' }}"
        return (
            f"{{{{ {literal(self._begin)} }}}}{{% for message in messages %}}{heading}{{{{ message['content'] }}}}"
            f"{{{{ {end} if message['role'] == 'assistant' else {literal(self._between)} }}}}{{% endfor %}}"
            f"{{% if add_generation_prompt %}}{{{{ {literal(self._heading(ASSISTANT))} }}}}{{% endif %}}"
        )
