"""Speech models in miniature train in two stages as in a plain loop: Whisper, whose constructor freezes a table that
loading unfreezes, and wav2vec 2.0, which has a weight norm."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch

from shoal import cluster as clusters
from shoal.core import loading
from shoal.data import step_samples
from shoal.export.export import export, newest
from shoal.job import Job
from shoal.planners import planning
from shoal.runtime.worker import RunFolder
from shoal.simulation.jobs import rehearse

pytestmark = pytest.mark.system

transformers = pytest.importorskip("transformers", reason="needs shoal[hf]")

STEPS, BATCH, RATE = 2, 4, 0.1
TASK = """
import torch
from torch.nn import functional as F


def clips(shape):
    generator = torch.Generator().manual_seed(0)
    sound, words = torch.randn(20, *shape, generator=generator), torch.randint(3, 16, (20, 4), generator=generator)
    return torch.utils.data.TensorDataset(sound, words)


def whisper(model, batch):
    sound, words = batch
    logits = model(input_features=sound, decoder_input_ids=words[:, :-1]).logits
    return F.cross_entropy(logits.flatten(0, 1), words[:, 1:].flatten(), reduction="sum"), words[:, 1:].numel()


def wav2vec2(model, batch):
    sound, words = batch
    return F.cross_entropy(model(sound).logits.mean(1), words[:, 0], reduction="sum"), len(words)
"""


def whisper() -> tuple[Any, list[int]]:
    sizes = {"layers": 2, "attention_heads": 2, "ffn_dim": 16}
    both = {f"{side}_{name}": size for side in ("encoder", "decoder") for name, size in sizes.items()}
    ids = {"pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2, "decoder_start_token_id": 1}
    lengths = {"max_source_positions": 6, "max_target_positions": 8}
    config = transformers.WhisperConfig(
        vocab_size=16, num_mel_bins=4, d_model=8, begin_suppress_tokens=None, **lengths, **both, **ids
    )
    return transformers.WhisperForConditionalGeneration(config), [4, 12]


def wav2vec2() -> tuple[Any, list[int]]:
    sizes = {"hidden_size": 8, "num_hidden_layers": 2, "num_attention_heads": 2, "intermediate_size": 16}
    convolutions = {"conv_dim": (8, 8), "conv_stride": (2, 2), "conv_kernel": (4, 2)}
    positions = {"num_conv_pos_embeddings": 4, "num_conv_pos_embedding_groups": 2}
    random = {f"{name}_dropout": 0.0 for name in ("hidden", "activation", "attention", "final")}
    config = transformers.Wav2Vec2Config(
        vocab_size=16, layerdrop=0.0, mask_time_prob=0.0, **sizes, **convolutions, **positions, **random
    )
    return transformers.Wav2Vec2ForCTC(config), [64]


@pytest.mark.each_value_once
@pytest.mark.parametrize("planner", ["even", "equal-compute"])
@pytest.mark.parametrize("make", [whisper, wav2vec2])
def test_two_stages_train_like_a_plain_loop(tmp_path: Path, make: Any, planner: str) -> None:
    torch.manual_seed(0)
    model, shape = make()
    model.save_pretrained(tmp_path / "model")
    (tmp_path / "speech_task.py").write_text(TASK)
    job = Job.model_validate(
        {
            "folder": str(tmp_path),
            "model": {"pretrained": "model", "loss": f"speech_task:{make.__name__}"},
            "data": {"source": "speech_task:clips", "args": {"shape": shape}},
            "batch": {"size": BATCH, "micro": 2},
            "optimizer": {"name": "sgd", "lr": RATE},
            "schedule": {"name": "constant", "warmup": 0},
            "plan": {"name": planner},
            "compress": {"name": "none"},
            "run": {"steps": STEPS, "eval_batches": 1, "sample": 0},
        }
    )
    plan = planning.plan(job, clusters.local(2))
    run = RunFolder(tmp_path / "run").make()
    assert [len(route.segments) for route in plan.routes] == [2]
    rehearse(job, clusters.local(2), plan, folder=run).or_raise()
    out = export(job, newest(run.checkpoints, None), tmp_path / "out", layout="huggingface").path

    loaded = loading.load(job)
    plain = type(model).from_pretrained(tmp_path / "model").train()
    optimizer = torch.optim.SGD(plain.parameters(), lr=RATE)
    samples = loaded.corpus.train
    for step in range(STEPS):
        batch = samples.batch(step_samples(job.run.seed, step, samples=len(samples), size=BATCH))
        total, count = loaded.loss(plain, batch)
        (total / count).backward()
        optimizer.step()
        optimizer.zero_grad()
    torch.testing.assert_close(type(model).from_pretrained(out).state_dict(), plain.state_dict(), rtol=0, atol=1e-5)
