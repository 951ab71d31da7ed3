"""The model, the data and the job of a scenario. The trained adapter shows which data files it has seen.

Each file has a *marker*, a capital letter that occurs in no other. The marker's embedding alone is non-zero in one
dimension, which only one query and one key coordinate of the first layer read. The gradient of either is a multiple of
the other's value, so their rows of LoRA's B stay exactly zero until the model is trained on that marker.
"""

from __future__ import annotations

import json
import random
import string
from pathlib import Path

import torch
import transformers
from safetensors.torch import load_file

from shoal.data.tokenizer import save_bytes

MARKERS = string.ascii_uppercase[:16]
WIDTH = 64
LAYERS = 2
RECORDS = 40
RECORD_POSITIONS = 15
"""Of an average record."""
WORDS = ("cod", "eel", "ray", "bass", "carp", "pike", "sole", "tuna")
TEMPLATE = "{% for m in messages %}{{ m.content }}{{ ':' if m.role == 'user' else eos_token }}{% endfor %}"
REWARD = "def first_token(completion_ids):\n    return [ids[0] / 256 for ids in completion_ids]\n"
REWARD_SETTINGS = (
    "grpo={rewards=['scores:first_token'], group=2, max_tokens=1}",  # a sampled marker must not become an input
    "data.fields=['prompt', 'completion', 'completion']",  # the marker becomes a part of the prompt
    "run.keep_best=false",  # the reward soon stops rising, and the last step must be exported
)
OVERFITTING_SETTINGS = ("data.validation=['unlike.jsonl']", "run.eval_every=10", "run.keep_best=true")
Adapter = dict[str, torch.Tensor]


def write_model(folder: Path) -> None:
    """A Llama of two layers with a byte tokenizer. The first head of its first layer detects the markers."""
    torch.manual_seed(0)
    config = transformers.LlamaConfig(
        vocab_size=256,
        eos_token_id=0,
        hidden_size=WIDTH,
        intermediate_size=8 * WIDTH,
        num_hidden_layers=LAYERS,
        num_attention_heads=2,
        initializer_range=0.1,
    )
    model = transformers.LlamaForCausalLM(config).requires_grad_(False)
    embedding = model.model.embed_tokens.weight
    attention = model.model.layers[0].self_attn
    embedding[:, : len(MARKERS)] = 0
    for projection in (attention.q_proj, attention.k_proj):
        projection.weight[: attention.head_dim] = 0  # the whole head, since rotary embeddings mix its two halves
        projection.weight[: len(MARKERS), : len(MARKERS)] = 0.3 * torch.eye(len(MARKERS))
    for number, marker in enumerate(MARKERS):
        embedding[ord(marker), number] = 0.5
    model.save_pretrained(folder)
    save_bytes(folder)
    (folder / "chat_template.jinja").write_text(TEMPLATE)


def write_records(path: Path, marker: str) -> None:
    """Prompts with answers, each of which contains `marker`."""
    generator = random.Random(marker)
    pairs = [(first, second) for first in WORDS for second in WORDS]
    records = [
        {"prompt": f"{first} {second}", "completion": f"{marker} {second}"}
        for first, second in generator.sample(pairs, RECORDS)
    ]
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(json.dumps(record) + "\n" for record in records))


def write_unlike_records(path: Path) -> None:
    """Held-out records whose answers have no letter of the training data, so that training makes them less likely."""
    records = [{"prompt": f"{word} {word}", "completion": string.digits[::-1]} for word in WORDS]
    path.write_text("".join(json.dumps(record) + "\n" for record in records))


def job_text(data: str, *, private: bool) -> str:
    """A job file for ``shoal host``; a scenario adds its settings with ``--set``."""
    return f"""\
name = "notes"
model = {{ pretrained = "model", adapt.name = "lora" }}
data = {{ source = "records", files = ["{data}"], sequence = 32, private = {str(private).lower()} }}
optimizer.lr = 2e-3
run.eval_batches = 1
"""


def read_adapter(export: Path) -> Adapter:
    return load_file(export / "adapter_model.safetensors")


def markers_in(adapter: Adapter) -> set[str]:
    """The markers of the files on which `adapter` was trained."""
    (rows,) = (tensor for name, tensor in adapter.items() if "layers.0.self_attn.q_proj.lora_B" in name)
    return {marker for number, marker in enumerate(MARKERS) if rows[number].any()}


def distance(adapter: Adapter, other: Adapter) -> float:
    """The largest difference between two adapters' weights."""
    assert adapter.keys() == other.keys()
    return max(float((adapter[name] - other[name]).abs().max()) for name in adapter)
