"""Compact storage of frozen weights: in their published dtype, in bfloat16, or quantised to 8 or 4 bits.

Weights are upcast only while in use (`shoal.models.frozen.stored`). Embeddings and the output head are never quantised.
Placeholders (`shoal.tensors.placeholders`) stay placeholders and are converted when they are read.
"""

from __future__ import annotations

import dis
import inspect
import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache, partial
from typing import Any, Literal

import torch
from torch import Tensor, nn

from shoal.devices.kernels import has_bitsandbytes
from shoal.devices.torch_private import is_fake, own_children
from shoal.hub.transformers_private import ParameterAdapter, experts_implementation, set_experts_implementation
from shoal.models.frozen import upcasts
from shoal.models.frozen.quantize import nf4_levels, quantize, shapes
from shoal.models.frozen.stored import Stored
from shoal.models.swapping import swap
from shoal.tensors import placeholders
from shoal.tensors.storage import is_base_weight, mark_base_weight

Kind = Literal["published", "bfloat16", "int8", "nf4"]
HALVES = (torch.bfloat16, torch.float16)


def compact(model: nn.Module, kind: Kind) -> nn.Module:
    """Store the frozen base matrices of `model` as `kind`, and everything else in float32.

    Args:
        kind: "published" keeps 16-bit weights as they are, with the same results as float32 copies.
    """
    kinds = _kinds(model, kind)
    for tensor in (*model.parameters(), *model.buffers()):  # a checkpoint may have them in 16 bits
        if tensor.is_floating_point() and tensor not in kinds:
            _convert(tensor, torch.float32)
    made: dict[nn.Module, Matrix] = {}
    for module in list(model.modules()):
        own: dict[str, Kind] = {
            name: kinds[weight] for name in _matrices(module) if (weight := getattr(module, name)) in kinds
        }
        if not own:
            continue
        if is_linear(module):
            made[module] = Matrix(module, own["weight"])
        elif type(module) is nn.Embedding or (isinstance(module, nn.Embedding) and kind != "published"):
            _store(module.weight, own["weight"])
            module.register_forward_hook(_upcast_output)
        else:
            _Viewing.install(module, own)
    for parent in list(model.modules()):
        for name, child in list(own_children(parent).items()):
            if child in made:
                setattr(parent, name, made[child])
        if _adapts_parameter(parent) and isinstance(parent.get_base_layer(), _Viewing):  # type: ignore[operator]
            swap(parent, _Updating)
    return model


def _kinds(model: nn.Module, kind: Kind) -> dict[Tensor, Kind]:
    """The storage format of each weight that is not kept in float32."""
    head: Any = getattr(model, "get_output_embeddings", lambda: None)()
    head = head.original_module if hasattr(head, "token_adapter") else head  # with trainable rows
    read = set[str]().union(*map(_weights_read_by, {type(module) for module in model.modules()}))
    found: dict[Tensor, Kind] = {}
    wide, unquantised, users = set[Tensor](), set[Tensor](), set[Tensor]()
    for path, module in model.named_modules():
        matrices = _matrices(module)
        for name, weight in module.named_parameters(recurse=False):
            if name not in matrices or not is_base_weight(weight):
                wide.add(weight)
                continue
            found[weight] = kind
            shared = weight in users
            if shared or module is head or isinstance(module, nn.Embedding) or "Router" in type(module).__name__:
                unquantised.add(weight)
            users.add(weight)
            if kind == "published" and weight.dtype not in HALVES:
                wide.add(weight)
            if path.replace(".base_layer", "").rpartition(".")[2] in read:
                wide.update([weight] if kind == "published" or weight not in unquantised else [])
    half: Kind = "published" if kind == "published" else "bfloat16"
    return {weight: half if weight in unquantised else kind for weight in found if weight not in wide}


def _matrices(module: nn.Module) -> list[str]:
    """Names of the module's weight matrices, embedding tables and expert stacks."""
    if is_linear(module) or isinstance(module, nn.Embedding):
        return ["weight"]
    if isinstance(module, nn.Linear):  # a subclass that does not override forward may only hold weights for others
        return ["weight"] if type(module).forward is not nn.Linear.forward else []
    stacks = module.named_parameters(recurse=False) if "Experts" in type(module).__name__ else ()
    return [name for name, weight in stacks if weight.ndim == 3 and weight.is_floating_point()]


@cache
def _weights_read_by(kind: type) -> frozenset[str]:
    """Children whose ``.weight`` a forward method of this class reads directly, expecting a float32 tensor."""
    methods = [inspect.unwrap(f) for name in dir(kind) if "forward" in name and callable(f := getattr(kind, name))]
    adapter = kind.__module__.startswith("peft.")  # its layers read their adapters' weights
    codes = (
        [] if adapter else [f.__code__ for f in methods if inspect.isfunction(f) and "weight" in f.__code__.co_names]
    )
    pairs = (pair for code in codes for pair in itertools.pairwise(dis.get_instructions(code)))
    return frozenset(a.argval for a, b in pairs if a.opname == b.opname == "LOAD_ATTR" and b.argval == "weight")


class Matrix(nn.Module):
    """A frozen linear layer in compact storage. If quantised, `weight` holds the codes, one row per block.

    Args:
        layer: the layer to replace; unusable afterwards.
    """

    def __init__(self, layer: Any, kind: Kind) -> None:
        super().__init__()
        self.kind: Kind = kind
        self.transposed, self.shape = is_transposed(layer), layer.weight.shape
        self.in_features, self.out_features = self.shape if self.transposed else self.shape[::-1]
        self.weight, self.bias = layer.weight, layer.bias
        self.scale, self.levels = _store(self.weight, kind)

    def forward(self, x: Tensor) -> Tensor:
        product = self.stored().T.times(x)
        return product if self.bias is None else product + self.bias.to(product.dtype)

    def stored(self) -> Stored:
        """The weight, [out, in]."""
        levels = _levels_needed(self.scale, self.levels)
        return Stored(upcasts.operand(self.weight), self.scale, levels, tuple(self.shape), flipped=self.transposed)


def _levels_needed(scale: Tensor | None, levels: Tensor | None) -> Tensor | None:
    """`levels`, unless bitsandbytes dequantises the weight."""
    if scale is None or levels is None or scale.dtype == torch.float64 or not has_bitsandbytes(scale.device):
        return levels
    return levels if is_fake(scale) or torch.compiler.is_compiling() else None


def half_matrices(modules: Iterable[nn.Module]) -> list[Tensor]:
    """The weights of the linear layers within `modules` that are stored in 16 bits."""
    matrices = (layer for module in modules for layer in module.modules() if isinstance(layer, Matrix))
    return [matrix.weight for matrix in matrices if matrix.weight.dtype in HALVES]


def in_float16(weight: Tensor) -> Tensor:
    """A bfloat16 `weight` in float16 if that can hold its values, so that its products need no conversion."""
    if weight.dtype != torch.bfloat16:
        return weight
    largest = max(abs(float(end)) for end in weight.aminmax())
    return weight.to(torch.float16) if 2**-10 < largest < torch.finfo(torch.float16).max else weight


class _Viewing(nn.Module):
    """Mixin that runs a module's own forward pass with `Stored` weights in place of its parameters."""

    shoal_original: Any
    shoal_sizes: dict[str, tuple[int, ...]]
    shoal_updates: dict[str, tuple[Tensor, Tensor]]

    @staticmethod
    def install(module: Any, kinds: dict[str, Kind]) -> None:
        module.shoal_sizes, module.shoal_updates = {name: tuple(getattr(module, name).shape) for name in kinds}, {}
        for name, kind in kinds.items():
            scale, levels = _store(getattr(module, name), kind)
            module.register_parameter(f"{name}_scale", scale)
            module.register_parameter(f"{name}_levels", levels)
        if experts_implementation(getattr(module, "config", None)) == "auto":
            set_experts_implementation(module.config, "grouped_mm")  # the other choice would upcast whole stacks
        swap(module, _Viewing)

    def stored(self, name: str) -> Stored:
        data, scale, levels = (getattr(self, name + suffix) for suffix in ("", "_scale", "_levels"))
        widest = (data if scale is None else scale).dtype  # float64 if the whole model was cast to it
        dtype = torch.promote_types(widest, torch.float32)
        levels = _levels_needed(scale, levels)
        return Stored(data, scale, levels, self.shoal_sizes[name], dtype, update=self.shoal_updates.get(name))

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        view = object.__new__(self.shoal_original)
        view.__dict__.update(self.__dict__, **{name: self.stored(name) for name in self.shoal_sizes})
        return self.shoal_original.forward(view, *args, **kwargs)


class _Updating(ParameterAdapter):
    """Mixin for peft's adapter of a bare parameter: applies the factors to the input instead of adding them to W."""

    def get_param(self: Any) -> Any:
        base, name = self.get_base_layer(), self.parameter_name
        return base.stored(name) if name in base.shoal_sizes else getattr(base, name)

    @contextmanager
    def adapting(self: Any, adapters: list[str]) -> Iterator[None]:
        base, name = self.get_base_layer(), self.parameter_name
        if name not in base.shoal_sizes:
            with super().adapting(adapters):
                yield
            return
        (adapter,) = adapters
        if len(base.shoal_sizes[name]) == 3:
            left, right, scaling = self.get_delta_factors(adapter)
        else:
            left, right, scaling = self.lora_B[adapter].weight, self.lora_A[adapter].weight, self.scaling[adapter]
        base.shoal_updates[name] = (left * scaling, right)
        try:
            yield
        finally:
            del base.shoal_updates[name]


def _adapts_parameter(module: nn.Module) -> bool:
    return type(module).__name__ == "ParamWrapper" and type(module).__module__.startswith("peft.")


def _store(weight: Tensor, kind: Kind) -> tuple[nn.Parameter | None, nn.Parameter | None]:
    """Convert `weight` in place. Returns its scales and its levels, where `kind` has them."""
    if kind in ("published", "bfloat16"):
        _convert(weight, weight.dtype if kind == "published" else torch.bfloat16)
        return None, None
    of_codes, of_scales = shapes(weight.numel(), kind)
    encode = partial(quantize, kind=kind)
    if placeholders.is_placeholder(weight):
        both = _Quantizing(weight.shoal_read, encode)  # type: ignore[attr-defined]
        _redefine(weight, of_codes, torch.int8, partial(both.take, 0))
        scale = placeholders.placeholder(of_scales, torch.bfloat16, partial(both.take, 1))
        levels = placeholders.placeholder((256, 2), torch.float32, nf4_levels) if kind == "nf4" else None
    else:
        if is_fake(weight):
            codes, scales = (
                weight.new_empty(of_codes, dtype=torch.int8),
                weight.new_empty(of_scales, dtype=torch.bfloat16),
            )
        else:
            codes, scales = encode(weight.data)
        weight.data, scale = codes, nn.Parameter(scales, requires_grad=False)
        levels = nn.Parameter(nf4_levels(), requires_grad=False) if kind == "nf4" else None
    for made in (scale, levels):
        if made is not None:
            mark_base_weight(made)
    return scale, levels


class _Quantizing:
    """Reads a matrix once for both its codes and its scales."""

    def __init__(self, read: Callable[[], Tensor], encode: Callable[[Tensor], tuple[Tensor, Tensor]]) -> None:
        self._read = read
        self._encode = encode
        self._waiting: dict[int, Tensor] = {}

    def take(self, which: int) -> Tensor:
        if which not in self._waiting:
            self._waiting = dict(enumerate(self._encode(self._read())))
        return self._waiting.pop(which)


def _convert(tensor: Tensor, dtype: torch.dtype) -> None:
    if tensor.dtype == dtype:
        return
    if placeholders.is_placeholder(tensor):
        read = tensor.shoal_read  # type: ignore[attr-defined]
        _redefine(tensor, tensor.shape, dtype, lambda: read().to(dtype))
    else:
        tensor.data = tensor.data.to(dtype)


def _redefine(placeholder: Any, shape: Sequence[int], dtype: torch.dtype, read: placeholders.Read) -> None:
    """Change a placeholder in place, so that tied parameters stay tied."""
    placeholder.data, placeholder.shoal_read = placeholder.data.new_empty(tuple(shape), dtype=dtype), read


def _upcast_output(module: nn.Module, inputs: Any, looked_up: Tensor) -> Tensor:
    return looked_up.to(torch.float32) if looked_up.dtype in HALVES else looked_up


def is_linear(module: Any) -> bool:
    """Whether `module` is exactly ``nn.Linear`` or GPT-2's ``Conv1D``, so that its forward pass is known."""
    return type(module) is nn.Linear or is_transposed(module)


def is_transposed(module: nn.Module) -> bool:
    """Whether `module` is GPT-2's ``Conv1D``, a linear layer whose weight is [in, out]."""
    return f"{type(module).__module__}.{type(module).__name__}" == "transformers.pytorch_utils.Conv1D"
