"""A miniature Llama saved like a published model, and a job that fine-tunes it with LoRA."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from shoal.data.tokenizer import save_bytes

TEXT = "a shoal of fish has no leader, and yet it turns as one.\n"


def write_cluster(folder: Path, bandwidth: str, *, count: int = 2, speed: str = "1 GFLOP/s") -> Path:
    (folder / "cluster.toml").write_text(
        f'defaults.within_island = {{ latency = "1 ms", bandwidth = "{bandwidth}" }}\n'
        f'device = [{{ name = "pc", count = {count}, speed = "{speed}", memory = "4 GB" }}]\n'
    )
    return folder / "cluster.toml"


def write_job(folder: Path, *, outliers: bool = False, layers: int = 2) -> Path:
    """Two stages behind a link of 1 Mbit/s.

    Args:
        outliers: the model knows its text, and one channel of its residual stream is far larger than the others and
            carries no information, as in published models.
    """
    transformers = pytest.importorskip("transformers", reason="needs shoal[hf]")
    sizes = {"num_hidden_layers": layers, "hidden_size": 64, "intermediate_size": 64, "num_attention_heads": 2}
    torch.manual_seed(0)
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=256, **sizes))
    if outliers:
        _teach_with_outlier(model)
    model.save_pretrained(folder / "model")
    save_bytes(folder / "model")
    (folder / "text.txt").write_text(TEXT * 100)
    write_cluster(folder, "1 Mbps")
    (folder / "job.toml").write_text(
        'cluster = "cluster.toml"\nmodel = { pretrained = "model", adapt.name = "lora" }\nplan.name = "even"\n'
        'data = { source = "files", files = ["text.txt"], sequence = 32, held_out = 0.2 }\n'
        "batch = { size = 4, micro = 2 }\n"
        'run = { steps = 2, log_every = 1, eval_batches = 2, threads = 1, sample = 0, precision = "float32" }\n'
    )
    return folder / "job.toml"


def _teach_with_outlier(model: torch.nn.Module) -> None:
    with torch.no_grad():
        model.get_parameter("model.embed_tokens.weight")[:, 0] = 4.0
        for name, weight in model.named_parameters():
            if "norm" in name:
                weight.fill_(8.0)[0] = 0.0
                weight.requires_grad_(False)
    text = torch.tensor([*(TEXT * 2).encode()])
    windows = text.unfold(0, 33, 7)
    optimizer = torch.optim.Adam([p for p in model.parameters() if p.requires_grad], lr=3e-3)
    for _ in range(40):
        model(input_ids=windows, labels=windows).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
