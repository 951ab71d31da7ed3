"""The machines that people own, and the 8B model that they train on them. Free memory is assumed, not measured."""

import json
import math
import random
from contextlib import contextmanager
from dataclasses import dataclass

import pytest
import tokenizers
import transformers

from shoal.cluster.cards import Card, find_card
from shoal.devices import hardware
from shoal.devices.hardware import GpuInfo
from shoal.preparation import slots
from shoal.utils import cgroups

CARD_FREE = 0.93
"""The rest of a card's memory is the driver's and the screen's."""
METAL_SHARE = 2 / 3
"""Of a small Mac's memory, which Metal recommends for its GPU."""
APPLE = "Apple GPU"


@dataclass(frozen=True)
class Machine:
    """`main_gb` is what the operating system has, and `free_gb` what it reports as left by other programs."""

    title: str
    card_names: tuple[str, ...]
    main_gb: float
    free_gb: float
    system: str = "Linux"
    card_free: float = CARD_FREE

    @property
    def is_mac(self):
        return self.system == "macOS"

    @property
    def cards(self):
        apple = Card(APPLE, 2.6, METAL_SHARE * self.main_gb * 1e9 / 2**30)
        return [apple if name == APPLE else find_card(name) for name in self.card_names]

    @property
    def gpus(self):
        """As torch would describe them."""
        return tuple(
            GpuInfo(
                f"card-{index}",
                card.memory_gib * 2**30,
                bfloat16=card.bfloat16,
                kind="mps" if self.is_mac else "cuda",
                index=index,
                model=card.name,
            )
            for index, card in enumerate(self.cards)
        )

    @property
    def pinned_bytes(self):
        """Beyond this, the system refuses to pin memory."""
        return {"Linux": math.inf, "Windows": 0.5e9 * self.main_gb, "WSL": 2**30, "macOS": 0}[self.system]


MACHINES = {
    "colab": Machine("T4 on Colab, 12 GB", ("T4",), 12, 10.5),
    "laptop": Machine("laptop's RTX 4060, 16 GB, Windows", ("RTX 4060",), 16, 11, "Windows"),
    "3060-16": Machine("RTX 3060, 16 GB", ("RTX 3060",), 16, 12),
    "3060-32": Machine("RTX 3060, 32 GB", ("RTX 3060",), 32, 28),
    "3060-windows": Machine("RTX 3060, 32 GB, Windows", ("RTX 3060",), 32, 25, "Windows"),
    "3060-wsl": Machine("RTX 3060, WSL with 26 of 32 GB", ("RTX 3060",), 26, 25, "WSL"),
    "4090": Machine("RTX 4090, 32 GB", ("RTX 4090",), 32, 28),
}
SEVERAL_CARDS = {
    "kaggle": Machine("two T4s on Kaggle, 32 GB", ("T4", "T4"), 32, 29),
    "3070+3060": Machine("RTX 3070 and 3060, 32 GB", ("RTX 3070", "RTX 3060"), 32, 28),
    "3060+4090": Machine("RTX 3060 and 4090, 32 GB", ("RTX 3060", "RTX 4090"), 32, 28),
}
MACS = {
    "mac-16": Machine("Mac, 16 GB", (APPLE,), 17.18, 5.5, "macOS", card_free=1.0),
    "mac-8": Machine("Mac, 8 GB", (APPLE,), 8.59, 2.3, "macOS", card_free=1.0),
}
OCCUPIED = {
    "full card": Machine("RTX 3060 that a game fills", ("RTX 3060",), 32, 28, card_free=0.04),
    "full memory": Machine("RTX 3060, with 1 GB of main memory left", ("RTX 3060",), 16, 1.0),
}
ALL_MACHINES = MACHINES | SEVERAL_CARDS | MACS | OCCUPIED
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


@contextmanager
def on(machine):
    """This process sees the memory and the cards of `machine`, and can plan for them."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cgroups, "memory_bytes", lambda: 1e9 * machine.main_gb)
        patch.setattr(cgroups, "free_memory_bytes", lambda: 1e9 * machine.free_gb)
        patch.setattr(slots, "gpus", lambda: machine.gpus)
        patch.setattr(slots, "with_free_memory", hardware.with_free_memory.__wrapped__)
        if not machine.is_mac:
            patch.setattr(hardware, "_free_bytes", lambda gpu: machine.card_free * gpu.memory_bytes)
        yield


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
