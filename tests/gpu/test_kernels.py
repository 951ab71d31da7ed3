"""The branches that Shoal and transformers take on GPUs, taken on the CPU."""

from __future__ import annotations

import itertools
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor

import tiny_llama
from miniatures import BATCH, VOCAB, adapted, loss_and_gradients, miniature, saved_by
from shoal import cluster as clusters
from shoal.core.checks.machines import DeviceTrial
from shoal.devices import kernels
from shoal.job import Job
from shoal.models import lean
from shoal.models.frozen import stored
from shoal.models.frozen.compact import compact
from shoal.models.frozen.stored import Stored
from shoal.models.lean import attention, head, norm
from shoal.planners import planning

_IDS = torch.randint(VOCAB, (1, 41), generator=torch.Generator().manual_seed(0))
PACKED = (_IDS[:, :-1], _IDS[:, 1:], torch.cat([torch.arange(17), torch.arange(23)])[None])


def assert_same(actual: dict[str, Tensor], expected: dict[str, Tensor]) -> None:
    torch.testing.assert_close(actual, expected, rtol=1e-4, atol=1e-6)


def test_packed_records_take_one_call_of_the_variable_length_kernel(monkeypatch: pytest.MonkeyPatch) -> None:
    calls = []

    def kernel(query: Tensor, key: Tensor, value: Tensor, offsets: Tensor, *rest: Any, scale: float) -> Tensor:
        calls.append((offsets.tolist(), *rest[1:]))
        real = kernels._varlen()
        assert real is not None
        on_meta = [t.detach().to("meta") for t in (query, key, value, offsets, rest[0])]
        assert real(*on_meta, *rest[1:], scale=scale).shape == query.shape
        parts = [[t[a:b].transpose(0, 1) for t in (query, key, value)] for a, b in itertools.pairwise(offsets)]
        options: dict[str, Any] = {"is_causal": True, "scale": scale, "enable_gqa": True}
        return torch.cat([F.scaled_dot_product_attention(*qkv, **options).transpose(0, 1) for qkv in parts])

    expected = loss_and_gradients(adapted("llama"), PACKED)
    monkeypatch.setattr(kernels, "variable_length_attention", lambda *_: kernel)
    lean.apply(model := adapted("llama"))
    assert_same(loss_and_gradients(model, PACKED), expected)
    assert calls == [([0, 17, 40], 23, 23)] * 2


@pytest.mark.parametrize("build", [adapted, miniature])
def test_a_round_number_of_rows_gives_the_same_loss(monkeypatch: pytest.MonkeyPatch, build: Any) -> None:
    expected = loss_and_gradients(build("llama"))
    shapes = []
    apply = head._CrossEntropy.apply
    monkeypatch.setattr(head, "rounded_rows", lambda device, count: count + -count % 11)
    monkeypatch.setattr(head._CrossEntropy, "apply", lambda *args: shapes.append(len(args[0])) or apply(*args))
    lean.apply(model := build("llama"))
    assert_same(loss_and_gradients(model), expected)
    assert shapes == [22] and kernels.rounded_rows(torch.device("mps"), 70) == 128


@pytest.mark.parametrize("kind", ["published", "nf4"])
@pytest.mark.parametrize("native", [True, False])
def test_experts_are_never_upcast_whole(monkeypatch: pytest.MonkeyPatch, kind: Any, native: bool) -> None:
    """transformers weighs its kernels on a GPU, and has its own grouped product for old ones."""
    from transformers.integrations import moe

    model = compact(adapted("qwen3_moe", torch.bfloat16), kind).eval()
    with torch.no_grad():
        expected = model(BATCH[0][:1, :1]).logits
        monkeypatch.setitem(moe._DEVICE_STRATEGIES, "cpu", lambda device: (1e12, False))
        monkeypatch.setattr(moe, "_can_use_grouped_mm", lambda *_: native)
        monkeypatch.setattr(Stored, "whole", lambda *_: pytest.fail("a stack was upcast whole"))
        torch.testing.assert_close(model(BATCH[0][:1, :1]).logits, expected)
    assert loss_and_gradients(model)["loss"].isfinite()


def test_consecutive_experts_are_upcast_together() -> None:
    assert [*stored._runs([3, 1, 2, 0, 0, 5, 0, 1, 1], 2)] == [range(2), range(2, 3), range(5, 6), range(7, 9)]
    assert [*stored._runs([1, 0, 1, 1], 0)] == [range(1), range(2, 3), range(3, 4)]


@pytest.mark.system
def test_a_plan_for_a_mac_counts_the_attention_scores(tmp_path: Path) -> None:
    model: Any = miniature("llama", vocab=256, max_position_embeddings=1024)
    model.save_pretrained(tmp_path / "llama")
    (tmp_path / "text.txt").write_text("a shoal of fish " * 2000)
    data = {"source": "files", "files": ["text.txt"], "sequence": 1024, "tokenizer": "bytes"}
    tables = {"model": {"pretrained": "llama"}, "data": data, "batch": {"size": 1, "micro": 1}}
    job = Job.model_validate({"folder": str(tmp_path), **tables})

    def planned_bytes(kind: str) -> float:
        text = f'device = [{{ name = "a", kind = "{kind}", speed = "1 TFLOP/s", memory = "8 GB" }}]'
        return planning.plan(job, clusters.parse(text)).costs.memory_bytes

    score_bytes = 2 * 4 * 1024**2 * 4  # layers, heads, positions
    assert planned_bytes("mps") >= planned_bytes("cuda") + 0.8 * score_bytes
    assert not kernels.planning_for_gpu.get() and torch.backends.cuda.flash_sdp_enabled()


@pytest.mark.system
def test_importing_bitsandbytes_downloads_no_kernel(tmp_path: Path) -> None:
    (tmp_path / "kernels.py").write_text("def get_kernel(): open('downloaded', 'w')")
    (tmp_path / "bitsandbytes.py").write_text("open('imported', 'w'); import kernels; kernels.get_kernel()")
    program = "from shoal.devices.kernels import import_bitsandbytes; import_bitsandbytes(); import kernels"
    assert subprocess.run([sys.executable, "-c", program], cwd=tmp_path, timeout=120, check=False).returncode == 0
    assert (tmp_path / "imported").exists() and not (tmp_path / "downloaded").exists()


@pytest.mark.system
@pytest.mark.parametrize("kind", ["cuda", "mps"])
def test_packed_records_leave_a_model_cuttable_at_every_block(tmp_path: Path, kind: str) -> None:
    tiny_llama.write_inputs(tmp_path, num_hidden_layers=4, hidden_size=64, intermediate_size=128)
    data = {"source": "records", "files": ["data.jsonl"], "template": "none", "pack": "dynamic", "sequence": 32}
    tables = {"model": {"pretrained": "llama"}, "data": data, "plan": {"name": "even"}}
    job = Job.model_validate({"folder": str(tmp_path), **tables})
    cluster = clusters.local(2)
    cluster = replace(cluster, devices=tuple(replace(device, kind=kind) for device in cluster.devices))
    segments = planning.plan(job, cluster).routes[0].segments
    assert sum(".layers." in layer for segment in segments for layer in segment.layers) == 4


def test_transformers_has_its_own_attention_again_after_each_pass(monkeypatch: pytest.MonkeyPatch) -> None:
    from transformers.integrations.sdpa_attention import sdpa_attention_forward
    from transformers.modeling_utils import ALL_ATTENTION_FUNCTIONS

    lean.apply(model := adapted("llama"))
    loss_and_gradients(model)
    assert ALL_ATTENTION_FUNCTIONS["sdpa"] is sdpa_attention_forward
    monkeypatch.setattr(attention, "_by_segments", lambda *_: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        loss_and_gradients(model)
    assert ALL_ATTENTION_FUNCTIONS["sdpa"] is sdpa_attention_forward


def test_adapters_after_a_fused_norm_save_only_its_input_as_planned(monkeypatch: pytest.MonkeyPatch) -> None:
    expected = loss_and_gradients(adapted("llama"))
    lean.apply(model := adapted("llama"))
    block: Any = model.get_submodule("base_model.model.model.layers.1")
    x = torch.randn(1, 16, 64, requires_grad=True)

    def activations() -> list[int]:
        with torch.autocast("cpu", torch.bfloat16):
            saved = saved_by(model, lambda: block.self_attn.q_proj(block.input_layernorm(x)))
        return [tensor.data_ptr() for tensor in saved if tensor.numel() == x.numel()]

    with kernels.as_on(["cuda"]):
        assert activations() == [x.data_ptr()]
        assert stored.tile_elements(x) == stored.GPU_TILE
        assert_same(loss_and_gradients(model), expected)
    monkeypatch.setattr(norm, "has_fused_rms_norm", lambda device: True)
    assert_same(loss_and_gradients(model), expected)
    monkeypatch.setattr(F, "rms_norm", lambda x, shape, weight, eps: norm._SavingInput.apply(x, weight, eps))
    assert activations() == [x.data_ptr()]


@pytest.mark.parametrize(("family", "tile"), [("llama", 1000), ("qwen3_moe", 100_000)])
def test_a_mac_multiplies_into_no_part_of_a_tensor(monkeypatch: pytest.MonkeyPatch, family: str, tile: int) -> None:
    model = compact(adapted(family, torch.bfloat16), "nf4")
    expected = loss_and_gradients(model)
    monkeypatch.setattr(stored, "CPU_TILE", tile)
    monkeypatch.setattr(torch, "mm", lambda left, right, out: out)  # as on macOS 14
    assert loss_and_gradients(model)["loss"] != expected["loss"]
    monkeypatch.setattr(kernels, "is_gpu", lambda device: True)
    assert_same(loss_and_gradients(model), expected)


@pytest.mark.system
def test_the_self_test_multiplies_in_tiles(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    tiny_llama.write_inputs(tmp_path, num_hidden_layers=1, hidden_size=64, intermediate_size=128)
    model = {"pretrained": "llama", "adapt": {"name": "lora", "frozen": "nf4"}}
    data = {"source": "records", "files": ["data.jsonl"], "template": "none", "sequence": 32}
    trial = DeviceTrial(Job.model_validate({"folder": str(tmp_path), "model": model, "data": data}))
    assert trial.problem(torch.device("cpu"), "float32") == ""
    monkeypatch.setattr(stored, "multiply_into", lambda *_: None)
    with kernels.as_on(["mps"]):
        assert "relative error" in trial.problem(torch.device("cpu"), "float32")
