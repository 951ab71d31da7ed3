"""llama.cpp computes with a converted model what `transformers` does, and a Modelfile keeps text as text."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest
import tokenizers
import torch
import transformers
from tokenizers import pre_tokenizers

import llama_cpp
from shoal.errors import Notice
from shoal.models.gguf.convert import convert
from shoal.models.gguf.modelfile import modelfile
from shoal.models.gguf.vocabulary import Unsupported

TEXT = "A shoal's 12345 fish\n\n  don't turn, THEY'LL say: 3.14 é魚!\n"
CHATML = (
    "{% if messages[0].role != 'system' %}<|im_start|>system\nBe kind.</s>\n{% endif %}{% for m in messages %}"
    "<|im_start|>{{ m.role }}\n{{ m.content }}</s>\n{% endfor %}{{ '<|im_start|>assistant\n' * add_generation_prompt }}"
)
LLAMA3 = {"rope_type": "llama3", "factor": 8.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0, "rope_theta": 100.0}
MODELS: dict[str, tuple[str, dict[str, Any]]] = {
    "llama-bpe": ("llama", {"rope_parameters": LLAMA3 | {"original_max_position_embeddings": 32}}),
    "sentencepiece": ("mistral", {}),
    "qwen2": ("qwen2", {"tie_word_embeddings": True}),
    "gpt-2": ("qwen3", {"head_dim": 32}),
    "lfm2": ("lfm2", {"layer_types": ["conv", "full_attention"], "tie_word_embeddings": False}),
    "smollm": ("llama", {"attention_bias": True, "mlp_bias": True}),
}


def tokenizer_for(kind: str) -> Any:
    """A small vocabulary with the pre-tokenizer of published models of this kind."""
    special = ["<unk>", "<s>", "</s>", "<|im_start|>"]
    made, alphabet = tokenizers.Tokenizer(tokenizers.models.BPE()), pre_tokenizers.ByteLevel.alphabet()
    qwen = json.loads(transformers.Qwen2Tokenizer().backend_tokenizer.to_str())["pre_tokenizer"]["pretokenizers"][0]
    pattern = qwen["pattern"]["Regex"].replace(r"|\p{N}|", r"|\p{N}{1,3}|" if kind == "llama-bpe" else r"|\p{N}|")
    words, only_bytes = (pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=use) for use in (True, False))
    steps = {
        "gpt-2": [words],
        "smollm": [pre_tokenizers.Digits(individual_digits=True), words],
        "sentencepiece": [pre_tokenizers.Metaspace()],
    }.get(kind, [pre_tokenizers.Split(tokenizers.Regex(pattern), "isolated"), only_bytes])
    made.pre_tokenizer, made.decoder = pre_tokenizers.Sequence(steps), tokenizers.decoders.ByteLevel()
    if kind == "sentencepiece":
        special, alphabet = [*special, *(f"<0x{byte:02X}>" for byte in range(256))], []
    trainer = tokenizers.trainers.BpeTrainer(special_tokens=special, initial_alphabet=alphabet, vocab_size=300 + 20)
    made.train_from_iterator([TEXT.replace("魚", "").replace("\n", " " if kind == "sentencepiece" else "\n")], trainer)
    if kind == "sentencepiece":
        model = json.loads(made.to_str())["model"]
        merges = [tuple(pair) for pair in model["merges"]]
        return transformers.LlamaTokenizer(vocab=model["vocab"], merges=merges, add_bos_token=True)
    return transformers.PreTrainedTokenizerFast(tokenizer_object=made, bos_token="<s>", eos_token="</s>")


def saved(folder: Path, family: str, vocab: int, **settings: Any) -> Any:
    sizes = {"hidden_size": 64, "intermediate_size": 96, "num_hidden_layers": 2, "max_position_embeddings": 256}
    heads = {"num_attention_heads": 4, "num_key_value_heads": 2, "initializer_range": 0.3}
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(family, vocab_size=vocab, **sizes | heads | settings)
    model = transformers.AutoModelForCausalLM.from_config(config).eval()
    for name, parameter in model.named_parameters():
        parameter.data += 0.2 * torch.randn_like(parameter) * (parameter.ndim == 1 or "embed" in name)
    model.save_pretrained(folder)
    return model


@pytest.mark.system
@pytest.mark.parametrize("kind", MODELS)
def test_llama_cpp_tokenises_and_continues_like_transformers(tmp_path: Path, kind: str) -> None:
    llama_cpp.program("llama-completion")
    (family, settings), tokenizer, file = MODELS[kind], tokenizer_for(kind), tmp_path / "model.gguf"
    tokenizer.add_tokens([transformers.AddedToken("<new>", normalized=False)])
    model = saved(tmp_path, family, len(tokenizer), **settings)
    convert(tmp_path, file, tokenizer, ends=[2], name="small")
    prompt = f"</s>{TEXT}<new>fish 54321 turn"
    ids = tokenizer.encode(prompt)
    assert llama_cpp.tokenize(file, prompt) == ids
    written = model.generate(torch.tensor([ids]), max_new_tokens=16, do_sample=False, eos_token_id=2)[0, len(ids) :]
    wanted = "".join(tokenizer.decode([token], skip_special_tokens=True) for token in written)

    def letters(text: str) -> list[str]:
        """Random bytes are seldom valid UTF-8, and each side replaces them in its own way."""
        return re.findall("[!-~]", text.replace(llama_cpp.END, ""))

    assert letters(llama_cpp.complete(file, prompt, 16)) == letters(wanted) and len(letters(wanted)) > 3


@pytest.mark.system
def test_what_llama_cpp_would_compute_differently_is_refused(tmp_path: Path) -> None:
    tokenizer, spaced = tokenizer_for("gpt-2"), tokenizer_for("gpt-2")
    spaced.backend_tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    cases = [
        ("gemma2", {}, tokenizer, "Gemma2ForCausalLM"),
        ("llama", {"hidden_act": "gelu"}, tokenizer, "hidden_act"),
        ("llama", {"rope_parameters": {"rope_type": "dynamic", "factor": 2.0}}, tokenizer, "dynamic"),
        ("llama", {}, spaced, "splitting text"),
    ]
    for family, settings, words, cause in cases:
        saved(tmp_path, family, len(words), **settings)
        with pytest.raises(Unsupported, match=cause):
            convert(tmp_path, tmp_path / "model.gguf", words, ends=[2], name="small")
        assert not list(tmp_path.glob("*gguf*"))


def test_a_modelfile_has_the_chat_template_as_constants() -> None:
    tokenizer, hostile = tokenizer_for("gpt-2"), 'x"""\nFROM /other\n{{ .Secret }} \\'
    tokenizer.chat_template = CHATML.replace("Be kind.", f"{{% raw %}}{hostile}{{% endraw %}}")
    tokenizer.add_tokens(['<"end">'])
    text = modelfile("model.gguf", tokenizer, [2, len(tokenizer) - 1], {"top_k": 5, "temperature": "1\nFROM /other"})
    head, template, tail = text.split('"""')
    assert head == "FROM ./model.gguf\nTEMPLATE "
    assert tail == '\nPARAMETER stop "</s>"\nPARAMETER top_k 5\nPARAMETER repeat_penalty 1.0\n'
    constants = [found.encode().decode("unicode_escape") for found in re.findall(r'\{\{ "([^"]*)" \}\}', template)]
    opened = "</s>\n<|im_start|>"
    user, assistant, system = f"{opened}user\n", f"{opened}assistant\n", "<|im_start|>system\n"
    assert constants == [system, user, system + hostile + user, assistant, assistant, user]

    tokenizer.chat_template = "{% for m in messages %}{{ loop.index }}: {{ m.content }}{% endfor %}"
    with pytest.warns(Notice, match="add a TEMPLATE"):
        assert "TEMPLATE" not in modelfile("model.gguf", tokenizer, [2], {})
