"""Small chat templates in the styles of published families, and a tokenizer with one token per byte for each."""

import re
from pathlib import Path

import tokenizers
import transformers


def _joined(source: str) -> str:
    """Without the line ends that only lay the source out. Those of the text are written as ¶."""
    return source.replace("\n", "").replace("¶", "{{ '\\n' }}")


_CHATML = """
{% if tools %}<|im_start|>system¶{{ tools | tojson }}<|im_end|>¶{% endif %}
{% for m in messages %}<|im_start|>{{ m.role }}¶
{% if m.role == 'assistant' and loop.last %}<think>¶{{ m.reasoning_content }}¶</think>¶¶{% endif %}{{ m.content }}
{% for c in m.tool_calls or [] %}{% if m.content or not loop.first %}¶{% endif %}
<tool_call>¶CALL¶</tool_call>{% endfor %}
<|im_end|>¶{% endfor %}
{% if add_generation_prompt %}<|im_start|>assistant¶
{% if enable_thinking is false %}<think>¶¶</think>¶¶{% else %}OPENING{% endif %}{% endif %}"""
_TAGGED_CALL = """
<function={{ c.function.name }}>¶{% for key, value in c.function.arguments.items() %}
<parameter={{ key }}>¶{{ value if value is string else value | tojson }}¶</parameter>¶{% endfor %}</function>"""
_LLAMA = """
<|start_header_id|>system<|end_header_id|>¶¶{{ strftime_now('%d %b %Y') }}{{ tools | tojson if tools }}<|eot_id|>
{% for m in messages %}<|start_header_id|>{{ m.role }}<|end_header_id|>¶¶
{% if m.tool_calls %}{{ raise_exception('one call at a time') if m.tool_calls[1:] }}
{{ {'name': m.tool_calls[0].function.name, 'parameters': m.tool_calls[0].function.arguments} | tojson }}
{% else %}{{ m.content | trim }}{% endif %}<|eot_id|>{% endfor %}
{% if add_generation_prompt %}<|start_header_id|>assistant<|end_header_id|>¶¶{% endif %}"""
_GEMMA = """
{% for m in messages %}{{ raise_exception('no such role') if m.role == 'tool' }}
<start_of_turn>{{ 'model' if m.role == 'assistant' else 'user' }}¶{{ m.content | trim }}<end_of_turn>¶{% endfor %}
{% if add_generation_prompt %}<start_of_turn>model¶{% endif %}"""
_DEEPSEEK = """
{% for m in messages %}{% if m.role != 'assistant' %}<|User|>{{ m.content }}{% else %}<|Assistant|>
{% if m.reasoning_content and loop.last %}<think>¶{{ m.reasoning_content }}¶</think>¶¶{% endif %}{{ m.content }}
{% if m.tool_calls %}<|calls▁begin|>{% for c in m.tool_calls %}{% if not loop.first %}¶{% endif %}
<|call▁begin|>function<|sep|>{{ c.function.name }}¶```json¶{{ '' + c.function.arguments }}¶```<|call▁end|>
{% endfor %}<|calls▁end|>{% endif %}<|end▁of▁sentence|>{% endif %}{% endfor %}
{% if add_generation_prompt %}<|Assistant|><think>¶{% endif %}"""
_GPT_OSS = """
<|start|>system<|message|>{{ reasoning_effort or 'medium' }}{{ tools | tojson if tools }}<|end|>
{% for m in messages %}{{ raise_exception('a channel in the content') if '<|channel|>' in m.content }}
{% if m.thinking and loop.last %}<|start|>assistant<|channel|>analysis<|message|>{{ m.thinking }}<|end|>{% endif %}
<|start|>{{ m.role }}
{% if m.tool_calls %}{{ ' to=functions.' + m.tool_calls[0].function.name }}
<|channel|>commentary json<|message|>{{ m.tool_calls[0].function.arguments | tojson }}<|call|>
{% elif m.role == 'assistant' %}<|channel|>final<|message|>{{ m.content }}{{ '<|return|>' if loop.last else '<|end|>' }}
{% else %}<|message|>{{ m.content }}<|end|>{% endif %}{% endfor %}
{% if add_generation_prompt %}<|start|>assistant{% endif %}"""

STYLES = {
    "qwen3": (_CHATML.replace("CALL", "{{ c.function | tojson }}").replace("OPENING", ""), "<|im_end|>"),
    "qwen3.5": (_CHATML.replace("CALL", _TAGGED_CALL).replace("OPENING", "<think>¶"), "<|im_end|>"),
    "llama3": (_LLAMA, "<|eot_id|>"),
    "gemma": (_GEMMA, "<end_of_turn>"),
    "deepseek": (_DEEPSEEK, "<|end▁of▁sentence|>"),
    "gpt-oss": (_GPT_OSS, "<|return|>"),
}
"""Each style's template and end token."""


def save_tokenizer(folder: Path, style: str, **settings: object) -> transformers.PreTrainedTokenizerFast:
    source, end = STYLES[style]
    bytewise = tokenizers.pre_tokenizers.ByteLevel
    vocabulary = {letter: token for token, letter in enumerate(sorted(bytewise.alphabet()))}
    inner = tokenizers.Tokenizer(tokenizers.models.BPE(vocabulary, []))
    inner.pre_tokenizer = bytewise(add_prefix_space=False)
    inner.decoder = tokenizers.decoders.ByteLevel()
    inner.add_special_tokens(sorted({*re.findall(r"<\|[\w▁]+\|>|<\w+_of_turn>", source)}))
    inner.add_tokens(sorted({*re.findall(r"</?(?:think|tool_call)>", source)}))
    tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_object=inner, eos_token=end, chat_template=_joined(source), **settings
    )
    tokenizer.save_pretrained(folder)
    return tokenizer
