"""Checkpoints in FP8, in MXFP4 and by bitsandbytes are read as their own libraries read them, and only when needed."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable
from importlib import metadata
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import Tensor

from architectures.sweep import assert_equals_transformers, save_miniature, simulate, transformers, write_job
from offline import unavailable
from shoal.errors import UserError
from shoal.models import hugging_face, weight_files
from shoal.models.adapters import lora
from shoal.tensors import placeholders

pytestmark = [pytest.mark.system, pytest.mark.xdist_group("architectures")]

Tensors = dict[str, Tensor]


def rewrite(folder: Path, settings: dict[str, Any], change: Callable[[str, Tensor], Tensors]) -> None:
    tensors = load_file(folder / "model.safetensors")
    changed = {new: t.contiguous() for name, old in tensors.items() for new, t in change(name, old).items()}
    (folder / "model.safetensors").unlink()
    save_file(changed, folder / "model.safetensors", {"format": "pt"})
    file = folder / "config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"quantization_config": settings}))


def save_fp8(kind: str, folder: Path, block: tuple[int, int] | None) -> None:
    def change(name: str, weight: Tensor) -> Tensors:
        if not name.endswith("_proj.weight"):
            return {name: weight}
        grid = () if block is None else [-(-size // step) for size, step in zip(weight.shape, block, strict=True)]
        scales = (1 + torch.rand(grid)) / 256
        wide = scales if block is None else scales.kron(torch.ones(block))[: len(weight), : weight.shape[1]]
        extra = {name.replace(".weight", ".activation_scale"): torch.ones(())} if block is None else {}
        return {name: (weight / wide).to(torch.float8_e4m3fn), f"{name}_scale_inv": scales, **extra}

    save_miniature(kind, folder)
    scheme = "dynamic" if block else "static"
    rewrite(folder, {"quant_method": "fp8", "weight_block_size": block, "activation_scheme": scheme}, change)


def save_mxfp4(folder: Path) -> None:
    def change(name: str, weight: Tensor) -> Tensors:
        if not name.endswith(("experts.gate_up_proj", "experts.down_proj")):
            return {name: weight}
        shape = (len(weight), weight.shape[2], weight.shape[1] // 32)
        blocks = torch.randint(256, (*shape, 16), dtype=torch.uint8)
        return {f"{name}_blocks": blocks, f"{name}_scales": torch.randint(119, 123, shape, dtype=torch.uint8)}

    save_miniature("gpt_oss", folder, intermediate_size=32)
    rewrite(folder, {"quant_method": "mxfp4"}, change)


SAVERS: dict[str, Callable[[Path], None]] = {
    "fp8 in blocks": lambda folder: save_fp8("llama", folder, (16, 16)),
    "fp8 with one scale": lambda folder: save_fp8("llama", folder, None),
    "fp8 experts": lambda folder: save_fp8("qwen3_moe", folder, (16, 16)),
    "mxfp4": save_mxfp4,
}


def by_transformers(folder: Path) -> Any:
    """On a CPU it dequantises."""
    return transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.bfloat16)


@pytest.mark.parametrize("form", SAVERS)
def test_weights_equal_those_of_transformers_also_on_a_new_gpu(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, form: str
) -> None:
    SAVERS[form](tmp_path)
    expected = dict(by_transformers(tmp_path).named_parameters())
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda *_: (8, 9))
    monkeypatch.setattr("kernels.get_kernel", lambda *_, **__: pytest.fail("code is downloaded"))
    with weight_files.recording() as reads:
        model = hugging_face.pretrained(tmp_path, skeleton=True)
    assert not reads.extents
    for name, parameter in model.named_parameters():
        assert parameter.shoal_stored[0] == torch.bfloat16  # type: ignore[attr-defined]
        with weight_files.recording() as reads:
            assert torch.equal(placeholders.values(parameter), expected[name].float()), name
        assert {*reads.extents} == {*weight_files.extents_of(parameter)}


def test_the_last_blocks_of_an_fp8_matrix_may_be_smaller(tmp_path: Path) -> None:
    save_miniature("llama", tmp_path / "plain")
    save_fp8("llama", tmp_path / "fp8", (40, 100))
    plain, read = (dict(hugging_face.pretrained(tmp_path / name).named_parameters()) for name in ("plain", "fp8"))
    torch.testing.assert_close(read, plain, rtol=0.07, atol=1e-4)


@pytest.mark.parametrize(("form", "plan"), [("fp8 in blocks", "even"), ("mxfp4", "data-parallel")])
def test_such_a_model_trains_and_merges(shoal: Callable[..., Any], tmp_path: Path, form: str, plan: str) -> None:
    SAVERS[form](tmp_path / "model")
    step = simulate(shoal, write_job(tmp_path, model__adapt__name="lora", plan__name=plan))
    weights = by_transformers(tmp_path / "model").state_dict()
    config = transformers.AutoConfig.from_pretrained(tmp_path / "model")
    del config.quantization_config
    base = transformers.AutoModelForCausalLM.from_config(config, dtype=torch.float32)
    base.load_state_dict(weights)
    model = lora.adapt(base, rank=8, alpha=16.0, dropout=0.0, targets=None, freeze_a=True)
    factors = {*lora.factors(model)["A"]}
    for name, parameter in model.named_parameters():
        parameter.data = step.trained[name] if parameter in factors else parameter.data
    assert_equals_transformers(step, model.train())

    ran = shoal("export", step.run, "--merge", "--out", tmp_path / "merged")
    assert ran.status == 0, ran.err
    assert "quantization_config" not in (tmp_path / "merged" / "config.json").read_text()
    merged = by_transformers(tmp_path / "merged").state_dict()
    assert merged.keys() == weights.keys() and torch.equal(merged["lm_head.weight"], weights["lm_head.weight"])


@pytest.mark.parametrize(
    ("settings", "said"),
    [
        ({"quant_method": "gptq", "bits": 4}, "quantised with 'gptq', whose format Shoal cannot read"),
        ({"quant_method": "awq"}, "quantised with 'awq'"),
        ({"quant_method": "compressed-tensors"}, "quantised with 'compressed-tensors'"),
        ({"load_in_4bit": True}, "bitsandbytes, in a form that Shoal cannot read: none of its tensors has scales"),
        ({"quant_method": "fp8"}, "q_proj.weight_scale_inv' is missing"),
    ],
)
def test_other_formats_are_refused(tmp_path: Path, settings: dict[str, Any], said: str) -> None:
    save_miniature("llama", tmp_path)
    rewrite(tmp_path, settings, lambda name, t: {name: t.to(torch.float8_e4m3fn) if "q_proj" in name else t})
    with pytest.raises(UserError, match=f'{said}.*"nf4"'):
        hugging_face.pretrained(tmp_path, skeleton=True)


def with_bitsandbytes(program: str, folder: Path) -> None:
    """It is hidden from this process, so it needs a new interpreter."""
    try:
        metadata.version("bitsandbytes")
    except metadata.PackageNotFoundError:
        unavailable("bitsandbytes has no wheel for this platform")
    paths = os.pathsep.join([str(Path(__file__).parents[1]), *filter(None, [os.environ.get("PYTHONPATH")])])
    environment = os.environ | {"PYTHONPATH": paths, "HF_HUB_OFFLINE": "1"}
    ran = subprocess.run(
        [sys.executable, "-c", program], cwd=folder, env=environment, capture_output=True, text=True, check=False
    )
    assert ran.returncode == 0, ran.stderr


UNUSED = """
import sys, peft
from miniatures import miniature
from shoal.models.adapters import lora

lora.adapt(miniature("llama"), rank=4, alpha=8.0, dropout=0.0, targets=None, freeze_a=False)
assert "bitsandbytes" not in sys.modules and peft.import_utils.is_bnb_available()
"""
FOLDERS = """
import bitsandbytes.functional as library, torch
from pathlib import Path
from transformers import AutoModelForCausalLM, BitsAndBytesConfig
from shoal.models import hugging_face

forms = [
    dict(load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True),
    dict(load_in_4bit=True, bnb_4bit_quant_type="fp4"),
    dict(load_in_8bit=True),
]
for number, form in enumerate(forms):
    theirs = AutoModelForCausalLM.from_pretrained("plain", quantization_config=BitsAndBytesConfig(**form))
    theirs.save_pretrained(str(number))
    own = dict(hugging_face.pretrained(Path(str(number))).named_parameters())
    for name, weight in theirs.named_parameters():
        if hasattr(weight, "quant_state"):
            weight = library.dequantize_4bit(weight.data, weight.quant_state)
        elif weight.dtype == torch.int8:
            weight = library.int8_vectorwise_dequant(weight.data, weight.SCB)
        torch.testing.assert_close(own[name], weight.float(), rtol=2**-7, atol=0, msg=lambda text: f"{form}: {text}")
"""
KERNEL = """
import torch
from miniatures import adapted, loss_and_gradients
from shoal.models import lean
from shoal.models.frozen import compact, quantize
from shoal.devices import kernels

calls = []
quantize.dequantize_nf4 = lambda *args: calls.append(1) or kernels.dequantize_nf4(*args)
for family in ("llama", "qwen3_moe"):
    lean.apply(model := compact.compact(adapted(family), "nf4"))
    kernels.has_streams = lambda device: False
    expected = loss_and_gradients(model)
    assert not calls
    kernels.has_streams = lambda device: True
    torch.testing.assert_close(loss_and_gradients(model), expected)
    assert calls
    calls.clear()
"""


def test_folders_of_bitsandbytes_are_read_as_it_reads_them_and_its_kernel_gives_the_same_gradients(
    tmp_path: Path,
) -> None:
    save_miniature("llama", tmp_path / "plain")
    with_bitsandbytes(UNUSED + FOLDERS + KERNEL, tmp_path)
