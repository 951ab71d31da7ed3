"""The machines that people own, and the 8B model that they train on them. Free memory is assumed, not measured."""

import json
import math
import random
from dataclasses import dataclass

import tokenizers
import transformers

from shoal.cluster.cards import find_card

CARD_FREE = 0.93
"""The rest of a card's memory is the driver's and the screen's."""


@dataclass(frozen=True)
class Machine:
    """`main_gb` is what the operating system has, and `free_gb` what other programs leave of that."""

    title: str
    card_name: str
    main_gb: float
    free_gb: float
    system: str = "Linux"

    @property
    def card(self):
        return find_card(self.card_name)

    @property
    def card_bytes(self):
        return self.card.memory_gib * 2**30

    @property
    def pinned_bytes(self):
        """Beyond this, the system refuses to pin memory."""
        return {"Linux": math.inf, "Windows": 0.5e9 * self.main_gb, "WSL": 2**30}[self.system]


MACHINES = {
    "colab": Machine("T4 on Colab, 12 GB", "T4", 12, 10.5),
    "laptop": Machine("laptop's RTX 4060, 16 GB, Windows", "RTX 4060", 16, 11, "Windows"),
    "3060-16": Machine("RTX 3060, 16 GB", "RTX 3060", 16, 12),
    "3060-32": Machine("RTX 3060, 32 GB", "RTX 3060", 32, 28),
    "3060-windows": Machine("RTX 3060, 32 GB, Windows", "RTX 3060", 32, 25, "Windows"),
    "3060-wsl": Machine("RTX 3060, WSL with 26 of 32 GB", "RTX 3060", 26, 25, "WSL"),
    "4090": Machine("RTX 4090, 32 GB", "RTX 4090", 32, 28),
}
STREAMING = ("3060-32", "3060-windows", "3060-wsl")
"""The machines that also train the exact weights, which do not fit on their card."""
EXACT = "model.adapt.frozen=published"

QWEN3_8B = {
    "hidden_size": 4096,
    "intermediate_size": 12288,
    "num_hidden_layers": 36,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "head_dim": 128,
    "vocab_size": 151936,
    "max_position_embeddings": 40960,
}
LONGEST = 512
MEAN = 214
DEVIATION = 75
"""Of the records, in tokens. These are about those of GSM8K."""

ANSWER_WORD = "w0"

_SPECIAL = ["[UNK]", "<s>", "</s>", "user", "assistant"]
_WORDS = [f"w{number}" for number in range(200)]
_TEMPLATE = (
    "{% for m in messages %}{{ m.role }} {{ m.content }} </s> {% endfor %}"
    "{% if add_generation_prompt %}assistant {% endif %}"
)
_TEMPLATE_TOKENS = 4


def write_outline(folder, shapes):
    """A model's configuration and a tokenizer with one token per word. Returns the configuration."""
    ids = {word: number for number, word in enumerate([*_SPECIAL, *_WORDS])}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel(ids, "[UNK]"))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    special = {"unk_token": "[UNK]", "bos_token": "<s>", "eos_token": "</s>"}
    transformers.PreTrainedTokenizerFast(
        tokenizer_object=tokenizer, chat_template=_TEMPLATE, **special
    ).save_pretrained(folder)
    config = transformers.Qwen3Config(**shapes, bos_token_id=1, eos_token_id=2, tie_word_embeddings=False)
    config.dtype = "bfloat16"
    config.architectures = ["Qwen3ForCausalLM"]
    config.save_pretrained(folder)
    return config


def write_records(path, count, shrinking=1):
    """Questions whose answers repeat `ANSWER_WORD`, with 1 / `shrinking` of the usual tokens."""
    generator = random.Random(0)
    lengths = [LONGEST, *(min(LONGEST, generator.gauss(MEAN, DEVIATION)) for _ in range(count - 1))]
    with path.open("w") as file:
        for length in lengths:
            word_count = max(2, round(length / shrinking) - _TEMPLATE_TOKENS)
            asked = max(1, word_count // 3)
            question = " ".join(generator.choices(_WORDS, k=asked))
            answer = " ".join([ANSWER_WORD] * (word_count - asked))
            file.write(json.dumps({"question": question, "answer": answer}) + "\n")
