"""Conversations with reasoning, calls and several turns pass the spot check on the templates that TRL ships."""

from __future__ import annotations

import re
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
import tokenizers
import transformers

from shoal.data.chat.formatted import FormattingOnce
from shoal.data.chat.jinja import Jinja
from shoal.data.chat.round_trip import EARLY_END, OTHER_CALLS, OTHER_TEXT, problems_with
from shoal.data.chat.samples import Splitter
from shoal.data.tokenizer import load_tokenizer
from shoal.data.turns import Conversation, read_turns

pytestmark = pytest.mark.slow
if (_TRL := find_spec("trl")) is None:
    pytest.skip("needs trl", allow_module_level=True)
TEMPLATES = Path(str(_TRL.origin)).parent / "chat_templates"
NAMES = sorted(file.stem for file in TEMPLATES.glob("*.jinja") if not re.search(r"_(training|v\d+)$", file.stem))
"""Without TRL's edited copies, and without further versions of a template."""
FAILURES = {
    # Shoal's own parser does not know these notations of calls. A tokenizer's response_template would replace it.
    **dict.fromkeys(("deepseekv4_1_flash", "deepseekv4_1_flash_1017", "gemma4"), (OTHER_CALLS,)),
    **dict.fromkeys(("lfm2_2_5", "lfm2_2_5_vl", "olmo3_instruct"), (OTHER_CALLS,)),
    "diffusion_gemma": (OTHER_CALLS, OTHER_TEXT),  # after a tool's result, the role is also missing from the prompt
    "deepseekv3": (OTHER_CALLS,),  # only a conversation's first call has the opening token
    "inkling": (EARLY_END,),  # the token after an answer also follows its reasoning
}
"""What the check warns of."""
_CONTROL = re.compile(
    r"<[|｜][^<>\s]+>|<[^<>\s]+[|｜]>|</?(?:s|think|tool_call|tool_response|\w+_of_\w+)>|\[/?[A-Z_]{4,}\]"
)
_ARGUMENTS = {"sea": {"type": "string", "description": "Where"}, "depth": {"type": "integer", "description": "Metres"}}
_SCHEMA = {"type": "object", "properties": _ARGUMENTS, "required": ["sea"]}
TOOLS = [{"type": "function", "function": {"name": "count", "description": "Count fish", "parameters": _SCHEMA}}]


def template_named(name: str, folder: Path) -> Jinja:
    """Its tokenizer has the template's special tokens, a token for each byte, and one for two line breaks."""
    source = (TEMPLATES / f"{name}.jinja").read_text(encoding="utf-8")
    bytewise = tokenizers.pre_tokenizers.ByteLevel
    letters = [*sorted(bytewise.alphabet()), "ĊĊ"]
    made = tokenizers.Tokenizer(tokenizers.models.BPE({each: k for k, each in enumerate(letters)}, [("Ċ", "Ċ")]))
    made.pre_tokenizer = bytewise(add_prefix_space=False, use_regex=False)
    made.decoder = tokenizers.decoders.ByteLevel()
    made.add_special_tokens([*dict.fromkeys(["<s>", "</s>", *_CONTROL.findall(source)])])
    transformers.PreTrainedTokenizerFast(tokenizer_object=made, bos_token="<s>", eos_token="</s>").save_pretrained(
        folder
    )
    return Jinja({"default": source}, load_tokenizer("tokenizer.json", folder))


def messages(*, reasons: bool, calls: bool) -> list[dict[str, Any]]:
    def answer(text: str, reasoning: str = "", **more: Any) -> dict[str, Any]:
        return {"role": "assistant", "content": text, "reasoning_content": reasoning * reasons, **more}

    def called(depth: int, reasoning: str = "") -> list[dict[str, Any]]:
        call = {"id": f"call0000{depth}", "name": "count", "arguments": {"sea": "North Sea", "depth": depth}}
        result = {"role": "tool", "content": "12", "name": "count", "tool_call_id": call["id"]}
        return [answer("", reasoning, tool_calls=[call]), result] if calls else []

    first, second, third = ({"role": "user", "content": text} for text in ("How many cod?", "Sure?", "Why?"))
    later = [answer("Twelve.", "I see."), second, answer("Yes."), third, answer("I counted.", "Hm.")]
    return [first, *called(1, "Count them."), *called(2), *later]


@pytest.mark.parametrize("name", NAMES)
def test_every_answer_is_learned_as_it_is_generated(tmp_path: Path, name: str) -> None:
    template = template_named(name, tmp_path)
    formatting = FormattingOnce(template)
    problems = set[str]()
    for reasons, calls in ((False, False), (False, True), (True, False), (True, True)):
        turns = read_turns(messages(reasons=reasons, calls=calls))
        conversation = Conversation(turns, TOOLS * calls, {"enable_thinking": reasons} if template.can_think else {})
        samples = Splitter(formatting, horizon=100_000).samples(conversation, [])
        answers = [(sample, index) for sample in samples for index in sample.answers]
        assert [index for _, index in answers] == [k for k, turn in enumerate(turns) if turn["role"] == "assistant"]
        problems.update(*(problems_with(formatting, conversation, *answer) for answer in answers))
    assert problems == {*FAILURES.get(name, ())}
