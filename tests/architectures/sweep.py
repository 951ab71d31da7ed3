"""Trains a miniature of a causal language model for one step with ``shoal simulate``, and compares the loss and the
gradients with those of transformers on one record at a time."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Callable, Mapping
from copy import deepcopy
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from shoal import job as jobs
from shoal.core import loading
from shoal.core.state import checkpoint, merge, snapshot
from shoal.data.tokenizer import save_bytes
from shoal.models import hugging_face, miniature, multimodal
from shoal.models.adapters import lora
from shoal.models.losses import IGNORE
from shoal.tensors import placeholders

transformers = pytest.importorskip("transformers", reason="needs shoal[hf]")

SEQUENCE = 40
RECORDS = [
    {"prompt": prompt, "completion": completion}
    for prompt, completion in [
        ("Herring", " swim far."),
        ("A cod", " follows them."),
        ("Eels", " travel by night"),
        ("Plaice", " lie in sand."),
    ]
]
"""They fill two windows if they are packed, and four if not; a step takes four."""
LEARNING_RATE = 64.0
"""Large, so that an update of SGD is exact enough to recover its gradient."""

_HEAD = {"head_dim": 64}
_LOCAL_AND_GLOBAL = {"num_hidden_layers": 2, "layer_types": ["sliding_attention", "full_attention"], **_HEAD}
_LINEAR_AND_GLOBAL = {"num_hidden_layers": 2, "layer_types": ["linear_attention", "full_attention"]}
_INDEXER = {
    "indexer_n_heads": 16,
    "indexer_kv_heads": 1,
    "indexer_head_dim": 256,
    "indexer_budget": 2048,
    "indexer_compress_ratio": 4,
}
_PUBLISHED: Mapping[str, dict[str, Any]] = {
    "cohere_compass_text": {
        "rope_parameters": {
            kind: {"rope_type": "default", "rope_theta": 1e4} for kind in ("full_attention", "sliding_attention")
        }
    },
    "dbrx": {"attn_config": {"rope_theta": 1e4, "clip_qkv": 8.0}, "ffn_config": {"hidden_size": 2048}, "d_model": 2048},
    "deepseek_v2": {"num_experts_per_tok": 6},
    "dory": {"num_hidden_layers": 12, **{f"n_{part}_layers": 4 for part in ("input", "recurrent", "output")}},
    "dots1": {"n_routed_experts": 8, "num_experts_per_tok": 2, "n_shared_experts": 1},
    "gemma3": {"text_config": _LOCAL_AND_GLOBAL, "vision_config": {"num_hidden_layers": 1}},
    "gemma3_text": _LOCAL_AND_GLOBAL,
    "hunyuan_v1_dense": _HEAD,
    "hunyuan_v1_moe": _HEAD,
    "lfm2": {"num_hidden_layers": 2, "layer_types": ["conv", "full_attention"]},
    "lfm2_moe": {"num_hidden_layers": 4, "layer_types": ["conv", "full_attention"] * 2},
    "ministral": _HEAD,
    "nemotron": {"num_key_value_heads": 8},
    "qwen3_5": {"text_config": _LINEAR_AND_GLOBAL, "vision_config": {"depth": 1}},
    "qwen3_5_text": _LINEAR_AND_GLOBAL,
    "qwen4_exp": {"text_config": _INDEXER},
    "qwen4_exp_text": _INDEXER,
    "xlm": {"causal": True},
    "xmod": {"default_language": "en_XX"},
}
"""What published configurations have, and the library's defaults lack; for dory a depth at which a random
model does not amplify rounding; for Gemma 3 and Qwen3.5 one layer of each kind."""
_saved: dict[str, dict[str, bytes]] = {}  # the files of each miniature


def kinds() -> list[str]:
    return list(transformers.models.auto.modeling_auto.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES)


def save_miniature(
    kind: str, folder: Path, *, dtype: torch.dtype = torch.bfloat16, auto: str = "AutoModelForCausalLM", **changes: Any
) -> None:
    """Save a miniature as a published model is saved.

    Raises:
        NoMiniature: the library's default configuration gives no model that reads token ids.
    """
    key = repr((kind, dtype, auto, changes))
    if key not in _saved:
        with tempfile.TemporaryDirectory() as first:
            _build_miniature(kind, Path(first), dtype, auto, changes)
            _saved[key] = {file.name: file.read_bytes() for file in Path(first).iterdir()}
    folder.mkdir(parents=True, exist_ok=True)
    for name, content in _saved[key].items():
        (folder / name).write_bytes(content)
    torch.manual_seed(0)  # what a test draws next must not depend on the cache


def forget_miniatures() -> None:
    _saved.clear()


def _build_miniature(kind: str, folder: Path, dtype: torch.dtype, auto: str, changes: dict[str, Any]) -> None:
    build = getattr(transformers, auto).from_config
    torch.manual_seed(0)
    try:
        with hugging_face._no_kernel_downloads(hugging_face._library()):
            real = transformers.AutoConfig.for_model(kind, **deepcopy({**_PUBLISHED.get(kind, {}), **changes}))
            if hasattr(real, "is_decoder") and "is_decoder" not in changes:
                real.is_decoder = True
            model = build(miniature.configuration(real, build, sequence=10**6))
        miniature.randomise(model)
        model.float()(torch.arange(4, 4 + SEQUENCE)[None], use_cache=False)
        model.to(dtype).save_pretrained(folder)
    except Exception as error:
        raise miniature.NoMiniature(miniature.describe(error)) from error
    save_bytes(folder)


def write_job(folder: Path, **keys: Any) -> Path:
    """A job of one step of SGD on the model in ``folder / "model"``. In `keys`, two underscores stand for a dot."""
    (folder / "data.jsonl").write_text("".join(json.dumps(record) + "\n" for record in RECORDS))
    settings = {
        "model.pretrained": "model",
        "data": {"source": "records", "files": ["data.jsonl"], "template": "none", "sequence": SEQUENCE, "held_out": 0},
        "batch": {"size": 4, "micro": 2},
        "optimizer": {"name": "sgd", "lr": LEARNING_RATE},
        "schedule.name": "constant",
        "compress.name": "none",
        "run": {"steps": 1, "log_every": 1, "threads": 1, "sample": 0},
    }
    flat = {f"{t}.{k}": v for t, table in settings.items() if isinstance(table, dict) for k, v in table.items()}
    flat |= {key: value for key, value in settings.items() if not isinstance(value, dict)}
    flat |= {key.replace("__", "."): value for key, value in keys.items()}
    (folder / "job.toml").write_text("".join(f"{key} = {json.dumps(value)}\n" for key, value in flat.items()))
    return folder / "job.toml"


@dataclass(frozen=True)
class Step:
    """A simulated step. `run` is None if it was refused; `messages` are the command's notices or its error."""

    run: Path | None
    messages: str

    @property
    def job(self) -> jobs.Job:
        assert self.run is not None, self.messages
        return jobs.load(self.run / "job.toml")

    @property
    def loss(self) -> float:
        assert self.run is not None, self.messages
        rows = map(json.loads, (self.run / "metrics.jsonl").read_text().splitlines())
        return next(row["loss"] for row in rows if row["kind"] == "step")

    @property
    def trained(self) -> dict[str, Tensor]:
        """The tensors of its checkpoint."""
        assert self.run is not None, self.messages
        found = checkpoint.newest(self.run / "checkpoints")
        assert found is not None
        saved = merge.model_placeholders(found, tuple(found.shards))
        return {key.removeprefix(f"{snapshot.MODEL}/"): placeholders.values(p) for key, p in saved.items()}


def simulate(shoal: Callable[..., Any], file: Path, *options: str) -> Step:
    runs = file.parent / "runs"
    ran = shoal("simulate", file, "--workers", 2, "--runs", runs, *options)
    assert ran.status in (0, 2), ran.err
    newest = None if ran.status else max(runs.glob("*/*"), key=lambda folder: int(folder.name))
    return Step(newest, " ".join(ran.err.split()))


def records_of(step: Step) -> list[tuple[Tensor, Tensor]]:
    """Inputs and targets of each record, without padding."""
    job = step.job
    windows = loading.load_corpus(job.model_copy(update={"data": job.data.model_copy(update={"pack": False})})).train
    inputs, targets = windows.batch(range(len(windows)))
    ends = [int((row != IGNORE).nonzero().max()) + 1 for row in targets]
    return [(inputs[k, :end], targets[k, :end]) for k, end in enumerate(ends)]


def plain_loss(model: nn.Module, step: Step) -> Tensor:
    """The mean loss of the step's records, one at a time."""
    records = records_of(step)
    logits = torch.cat([model(input_ids=inputs[None], use_cache=False).logits[0] for inputs, _ in records])
    return F.cross_entropy(logits, torch.cat([targets for _, targets in records]))


def plain_model(step: Step) -> nn.Module:
    """The model before the step, as transformers loads it."""
    job = step.job
    (name,) = json.loads((job.base / "model" / "config.json").read_text())["architectures"]
    model = getattr(transformers, name).from_pretrained(job.base / "model", dtype=torch.float32)
    if (adapt := job.model.adapt).name == "lora":
        settings: dict[str, Any] = {"targets": adapt.targets, "spared": multimodal.towers(model)}
        model = lora.adapt(model, rank=adapt.rank, alpha=adapt.alpha, dropout=0.0, freeze_a=True, **settings)
        trained, factors = step.trained, {*lora.factors(model)["A"]}
        for name, parameter in model.named_parameters():
            if parameter in factors:  # it has no gradient while B is zero
                parameter.data = trained[name]
    return model.train()


def assert_equals_transformers(step: Step, model: nn.Module | None = None, loss: Tensor | None = None) -> None:
    model = plain_model(step) if model is None else model
    loss = plain_loss(model, step) if loss is None else loss
    assert step.loss == pytest.approx(loss.item(), rel=2e-5), f"the loss is {step.loss}, not {loss.item()}"
    before, after = {name: p for name, p in model.named_parameters() if p.requires_grad}, step.trained
    expected = torch.cat([g.flatten() for g in torch.autograd.grad(loss, [*before.values()], materialize_grads=True)])
    got = torch.cat([(p.detach() - after[name]).flatten() / LEARNING_RATE for name, p in before.items()])
    error = float((got - expected).norm() / expected.norm())
    assert error < 1e-3, f"the gradients differ by {error}"
