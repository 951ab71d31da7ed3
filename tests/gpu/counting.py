"""Counts the operators, bytes moved and synchronisations of a micro-batch on the stand-in, for Shoal and for peft.

    python -m gpu.counting '{"hidden_size": 256, …}' TOKENS

Without arguments it prints the operators per layer of the model that ``shoal pretrain`` trains.

Attention, RMS norms and bitsandbytes' dequantisation count as the single kernels that they are on CUDA. Neither they
nor large products are computed, and the bytes of large products, which are the same on both sides, are not counted.
"""

from __future__ import annotations

import json
import sys
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils import _pytree as pytree

from gpu import stand_in
from shoal.devices.torch_private import DispatchMode, without_dispatch_modes
from shoal.models import hugging_face, lean, pretraining
from shoal.models.adapters import lora
from shoal.models.frozen import compact, quantize
from shoal.models.lean import norm
from shoal.models.losses import next_token

RANK = 16
PRODUCTS = {"mm", "addmm", "bmm"}
ALLOCATIONS = {"empty", "empty_like", "empty_strided", "new_empty", "new_empty_strided", "_unsafe_view"}
GATHERS = {"embedding", "index_select", "index", "gather"}
"""They read only as much as they write."""
WAITS = {"_local_scalar_dense", "nonzero", "equal"}
NF4_BYTES = 0.5 + 4 / quantize.BLOCK + 2
"""What bitsandbytes moves for a weight: its code and its share of a scale in, and bfloat16 out."""

counts = Counter[str]()


def _count(tensors: Iterable[Any]) -> None:
    counts["operators"] += 1
    for tensor in tensors:
        if isinstance(tensor, Tensor):
            counts["bytes"] += min(tensor.nbytes, tensor.untyped_storage().nbytes())


class Counting(DispatchMode):
    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        name = func.overloadpacket.__name__
        if name in PRODUCTS and min(*args[-1].shape[-2:], args[-2].shape[-2]) > RANK:
            _count(())
            shape = (*args[-2].shape[:-1], args[-1].shape[-1])
            return kwargs["out"] if "out" in kwargs else args[-1].new_zeros(shape)
        result = func(*args, **kwargs)
        inputs = [each for each in pytree.tree_leaves(args) if isinstance(each, Tensor)]
        outputs = pytree.tree_leaves(result)
        if func.is_view or name in ALLOCATIONS or all(t.is_cpu for t in (*inputs, *outputs) if isinstance(t, Tensor)):
            return result
        _count([*outputs, *(outputs if name in GATHERS else inputs[name == "copy_" :])])
        has_host = any(isinstance(t, Tensor) and t.is_cpu for t in (*outputs, *(inputs if name == "copy_" else ())))
        is_asynchronous = kwargs.get("non_blocking") or (name == "copy_" and args[2:] == (True,))
        counts["synchronisations"] += name in WAITS or (has_host and not is_asynchronous)
        return result


class _OneKernel(torch.autograd.Function):
    """Its result is like its first input."""

    @staticmethod
    def forward(ctx: Any, *inputs: Tensor) -> Tensor:
        ctx.save_for_backward(*inputs)
        _count((*inputs, inputs[0]))
        with without_dispatch_modes():
            return torch.zeros_like(inputs[0])

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, ...]:
        _count((*gradients, *ctx.saved_tensors, *ctx.saved_tensors))
        with without_dispatch_modes():
            return tuple(map(torch.zeros_like, ctx.saved_tensors))


def _dequantize(codes: Tensor, scales: Tensor, dtype: torch.dtype) -> Tensor:
    values = codes.new_empty((len(codes), quantize.BLOCK), dtype=dtype)
    _count((codes, scales.float(), values))
    return values


def _as_on_cuda() -> None:
    F.scaled_dot_product_attention = lambda *qkv, **_: _OneKernel.apply(*(t.to(torch.bfloat16) for t in qkv[:3]))
    usual = F.rms_norm
    F.rms_norm = lambda x, *rest: usual(x, *rest) if x.is_cpu else _OneKernel.apply(x, rest[1])
    norm.has_fused_rms_norm = lambda device: True
    compact.has_bitsandbytes = lambda device: True
    quantize.dequantize_nf4 = _dequantize


def _adapted(sizes: dict[str, int], layers: int) -> nn.Module:
    """With bfloat16 weights and float32 adapters, as peft loads a published model."""
    sizes = dict(sizes)
    with torch.device("meta"):
        model = hugging_face.causal("llama", sizes.pop("vocab_size"), 4096, num_hidden_layers=layers, **sizes)
    model = model.to(torch.bfloat16).to_empty(device="cpu")
    for tensor in (*model.parameters(), *model.buffers()):
        tensor.data.fill_(0.01)
    return lora.adapt(model, rank=RANK, alpha=32.0, dropout=0.0, targets=None, freeze_a=False)


def _measured(model: nn.Module, loss: Callable[[Tensor], Tensor], tokens: int) -> Counter[str]:
    device = torch.device(stand_in.KIND, 0)
    model.to(device).train()
    ids = torch.arange(tokens)[None].to(device)
    counts.clear()
    with Counting():
        with torch.autocast(device.type, torch.bfloat16):
            total = loss(ids)
        total.backward()
    return counts.copy()


def _of_shoal(sizes: dict[str, int], layers: int, tokens: int, kind: Any) -> Counter[str]:
    model = compact.compact(_adapted(sizes, layers), kind)
    lean.apply(model)
    return _measured(model, lambda ids: next_token(model, (ids, ids))[0], tokens)


def _of_peft(sizes: dict[str, int], layers: int, tokens: int, kind: str) -> Counter[str]:
    model = _adapted(sizes, layers)
    measured = _measured(model, lambda ids: model(input_ids=ids, labels=ids).loss, tokens)
    weights = [module.base_layer.weight for module in model.modules() if hasattr(module, "base_layer")]
    if kind == "nf4":  # bitsandbytes dequantises each weight in both passes
        measured["operators"] += 2 * len(weights)
        measured["bytes"] += round(2 * NF4_BYTES * sum(weight.numel() for weight in weights))
    return measured


def _of_new_model(sizes: dict[str, int], layers: int, tokens: int) -> Counter[str]:
    """The model of ``shoal pretrain``, with all weights trained, and without compiling."""
    sizes = dict(sizes)
    with torch.device("meta"):
        model = pretraining.lfm2(sizes.pop("vocab_size"), 4096, num_hidden_layers=layers, **sizes)
    model = model.to_empty(device="cpu")
    for tensor in (*model.parameters(), *model.buffers()):
        tensor.data.fill_(0.01)
    for parameter in model.parameters():
        parameter.grad = torch.zeros_like(parameter)  # micro-batches accumulate
    lean.apply(model, fastest=True)
    return _measured(model, lambda ids: next_token(model, (ids, ids))[0], tokens)


def operators_per_layer_of_new_model() -> int:
    """The mean of a layer with a convolution and one with attention."""
    sizes = {"vocab_size": 256, "hidden_size": 64, "intermediate_size": 128}
    sizes |= {"num_attention_heads": 2, "num_key_value_heads": 2}
    return (_of_new_model(sizes, 4, 64)["operators"] - _of_new_model(sizes, 2, 64)["operators"]) // 2


def table(sizes: dict[str, int], tokens: int) -> dict[str, dict[str, int]]:
    """Counts by side and storage. Those of a deep model follow from models of two and three layers."""
    layers = sizes.pop("num_hidden_layers")
    rows = {}
    for side, measure in (("shoal", _of_shoal), ("peft", _of_peft)):
        for kind in ("published", "nf4"):
            two, three = (measure(sizes, count, tokens, kind) for count in (2, 3))
            rows[f"{side} {kind}"] = {key: two[key] + (layers - 2) * (three[key] - two[key]) for key in three}
    return rows


if __name__ == "__main__":
    stand_in.install()
    _as_on_cuda()
    result = table(json.loads(sys.argv[1]), int(sys.argv[2])) if sys.argv[1:] else operators_per_layer_of_new_model()
    print(json.dumps(result))  # noqa: T201
