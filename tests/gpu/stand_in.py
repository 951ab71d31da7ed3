"""An accelerator without hardware: torch's PrivateUse1 backend, written in Python over host memory.

    python -m gpu.stand_in train job.toml    # the command `shoal train job.toml` on a machine that has one

Shoal finds it through `torch.accelerator`, like any other. It computes with the CPU's kernels, and is as strict as the
strictest real device: it refuses host operands, host generators and float64, has neither streams nor pinned memory, and
refuses operators from threads that do not take turns. A backend cannot be unregistered, so it needs its own process.

Environment:

* ``STAND_IN_WRONG`` names an operator whose result is 10 % too large, and ``STAND_IN_MISSING`` one without a kernel.
  ``fused_attention`` is wrong only where fused kernels are allowed, and ``16_bits`` stands for products in those.
* With ``STAND_IN_BFLOAT16=0`` the device does not claim native bfloat16.
* ``STAND_IN_MEMORY`` is the bytes that it reports, ``STAND_IN_FREE`` those that it reports as free, and
  ``STAND_IN_USABLE`` those beyond which it runs out of memory.
* ``STAND_IN_MODEL`` is its product name. Several, with commas, give several cards, of which a process may use one. The
  variables for bytes and bfloat16 then have a value for each.
* ``STAND_IN_QUEUE_S`` is how long its queue takes to drain.
"""

from __future__ import annotations

import ctypes
import math
import os
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, partial
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor, UntypedStorage
from torch.utils import backend_registration

from gpu.ledger import Ledger
from shoal.devices import gpu

KIND = "standin"
MEMORY_BYTES = 8 << 30
LOWERED = {"linear", "mm", "bmm", "matmul", "addmm", "baddbmm", "conv1d", "conv2d", "scaled_dot_product_attention"}
WIDENED = {"cross_entropy_loss", "nll_loss", "mse_loss"}
"""Operators that autocast runs in 16 bits, and in float32, as it does on a CPU."""
INDEXING = {"index", "index_put_", "_index_put_impl_"}
"""Their indices, the second argument, may be on the host."""
PRODUCTS = {"mm", "addmm", "bmm"}
"""With 16-bit operands they add up in float32, as on a GPU. Some CPUs would take thirty times as long otherwise."""
TRANSFERS = {"copy_", "empty", "empty_strided"}
"""`torch.tensor` calls these past all dispatch modes."""

calls = Counter[str]()
"""Operator → how often it ran. "read" counts the transfers to the host, each of which waits for a real GPU."""
memory = Ledger("the stand-in", torch.OutOfMemoryError)
"""Its tensors, if ``STAND_IN_USABLE`` is set."""
rules = SimpleNamespace(takes_turns=True, card=None, allowed_bytes=math.inf, on_first_use=lambda: None)
"""Whether threads must take turns; the index of the card that this process uses, the limit that it has set, and what
happens when it begins to use one."""

_selected = threading.local()
_C: Any = torch._C
_aten = torch.ops.aten
_CPU_KEYS = _C.DispatchKeySet(_C.DispatchKey.CPU)
_DLPACK_DEVICE_OFFSET = 8
_DLPACK_INDEX_OFFSET = 12
_DLPACK_EXTENSION = 12
_CAPSULE_POINTER = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.py_object, ctypes.c_char_p)(
    ("PyCapsule_GetPointer", ctypes.pythonapi)
)
_libraries: list[torch.library.Library] = []  # their kernels last as long as they do


class _Event:
    def record(self) -> None:
        self._reached_at = time.monotonic() + float(os.environ.get("STAND_IN_QUEUE_S", "0"))

    def query(self) -> bool:
        return time.monotonic() >= self._reached_at


class _Backend(backend_registration._DummyBackendModule):
    """``torch.standin``. Random operators draw from the CPU's default generator."""

    Event = _Event

    def device_count(self) -> int:
        return len(os.environ.get("STAND_IN_MODEL", "").split(","))

    def current_device(self) -> int:
        return index_of(None)

    def get_device_properties(self, index: int) -> SimpleNamespace:
        return SimpleNamespace(
            name=_setting("MODEL", index) or "Stand-in",
            total_memory=float(_setting("MEMORY", index) or MEMORY_BYTES),
            has_bfloat16_conversions=_setting("BFLOAT16", index) != "0",
        )

    def mem_get_info(self, index: int) -> tuple[float, float]:
        if (free := _setting("FREE", index)) is None:
            raise RuntimeError("the stand-in does not know its free memory")
        return float(free), self.get_device_properties(index).total_memory

    def get_amp_supported_dtype(self) -> list[torch.dtype]:
        return [torch.bfloat16, torch.float16]

    def get_rng_state(self, device: object = None) -> Tensor:
        return torch.get_rng_state()

    def set_rng_state(self, state: Tensor, device: object = None) -> None:
        torch.set_rng_state(state)

    def manual_seed(self, seed: int) -> None:
        torch.default_generator.manual_seed(seed)

    def synchronize(self, device: object = None) -> None:
        pass


def _setting(name: str, index: int) -> str | None:
    values = os.environ.get(f"STAND_IN_{name}")
    return None if values is None else values.split(",")[index]


def index_of(device: torch.device | None) -> int:
    """The card that `device` names, or else the calling thread's current one."""
    return getattr(_selected, "index", 0) if device is None or device.index is None else device.index


def _select(index: int) -> None:
    _selected.index = index


@contextmanager
def _selecting(index: int) -> Iterator[None]:
    before = index_of(None)
    _select(index)
    try:
        yield
    finally:
        _select(before)


def _use(device: torch.device) -> None:
    """On a real machine, touching a second card would create a context on it."""
    index = index_of(device)
    if rules.card not in (None, index):
        raise RuntimeError(f"this process computes on card {rules.card}, and has touched card {index}")
    if rules.card is None:
        rules.card = index
        rules.on_first_use()


def _is_here(value: object) -> bool:
    return isinstance(value, Tensor) and value.device.type == KIND


def _mapped(function: Callable[[Any], Any], value: Any) -> Any:
    """`function` of each leaf of an operator's arguments or results. torch's pytree costs more than most kernels."""
    if type(value) in (list, tuple):
        return type(value)([_mapped(function, each) for each in value])
    if isinstance(value, dict):
        return {key: _mapped(function, each) for key, each in value.items()}
    return function(value)


def _storage_over(host: UntypedStorage) -> UntypedStorage:
    storage = _C._construct_storage_from_data_pointer(host.data_ptr(), torch.device(KIND, rules.card), host.nbytes())
    storage.host, storage.evicted = host, False
    return storage


def _allocate(host: UntypedStorage) -> None:
    """Count the memory of a new tensor."""
    if "STAND_IN_USABLE" in os.environ:
        memory.limit_bytes = min(rules.allowed_bytes, float(_setting("USABLE", rules.card) or 0))
        memory.add(host)


def _point(tensor: Tensor, at: Tensor) -> Tensor:
    """Make the device's `tensor` an alias of the host tensor `at`."""
    where = _storage_over(at.untyped_storage()), at.storage_offset(), at.shape, at.stride()
    _aten.set_.source_Storage_storage_offset.redispatch(_CPU_KEYS, tensor, *where)
    return tensor


def _on_device(host: Tensor) -> Tensor:
    """Only DLPack gives a plain tensor of a device that has no allocator."""
    if host.dtype in (torch.float64, torch.complex128):
        raise TypeError("the stand-in has no float64")
    _allocate(host.untyped_storage())
    capsule = _C._to_dlpack(torch.empty(1, dtype=host.dtype))
    address = _CAPSULE_POINTER(capsule, b"dltensor")
    ctypes.c_int.from_address(address + _DLPACK_DEVICE_OFFSET).value = _DLPACK_EXTENSION
    ctypes.c_int.from_address(address + _DLPACK_INDEX_OFFSET).value = rules.card
    return _point(_C._from_dlpack(capsule), host)


def _on_host(tensor: Tensor) -> Tensor:
    storage: Any = tensor.untyped_storage()
    if storage.evicted:
        raise RuntimeError("the memory of this tensor has been freed")
    return torch.empty(0, dtype=tensor.dtype).set_(storage.host, tensor.storage_offset(), tensor.shape, tensor.stride())


def _check(name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    if name == os.environ.get("STAND_IN_MISSING"):
        raise RuntimeError("no kernel image is available for execution on the device")
    if name in TRANSFERS:
        return
    is_in_turn = threading.current_thread() is threading.main_thread() or gpu._TURN._is_owned()  # type: ignore
    if rules.takes_turns and not is_in_turn:
        raise RuntimeError(f"{name} was called out of turn, by {threading.current_thread().name}")

    def refuse_hosts(value: Any) -> None:
        if isinstance(value, torch.Generator) or (isinstance(value, Tensor) and value.ndim and not _is_here(value)):
            raise RuntimeError(f"{name} got a {type(value).__name__} of the host")

    _mapped(refuse_hosts, (args[0], args[2:]) if name in INDEXING else (args, kwargs))


@cache
def _tensor_positions(op: Any) -> list[int]:
    return [index for index, formal in enumerate(op._schema.arguments) if str(formal.type) == "Tensor"]


def _kernel(op: Any, *args: Any, **kwargs: Any) -> Any:
    """Run `op` on host aliases of its arguments."""
    name = op.overloadpacket.__name__
    _check(name, args, kwargs)
    calls[name] += 1
    calls["read"] += name == "_local_scalar_dense" or (name == "copy_" and not _is_here(args[0]))
    originals: dict[int, Tensor] = {}

    def lower(value: Any) -> Any:
        if isinstance(value, torch.device) and value.type == KIND:
            _use(value)
        if not _is_here(value):
            return torch.device("cpu") if isinstance(value, torch.device) else value
        alias = _on_host(value)
        originals[id(alias)] = value
        return alias

    def lift(result: Any) -> Any:
        if not isinstance(result, Tensor):
            return result
        is_narrow_product = name in ("mm", "addmm") and result.itemsize == 2
        if os.environ.get("STAND_IN_WRONG") in (name, is_narrow_product and "16_bits") and result.is_floating_point():
            result.mul_(1.1)
        if (original := originals.get(id(result))) is None:
            return result if name == "copy_" else _on_device(result)
        return original if original.shape == result.shape else _point(original, result)

    args, kwargs = _mapped(lower, (args, kwargs))
    if name in PRODUCTS and not kwargs.keys() - {"alpha", "beta"} and args[0].itemsize == 2:
        return lift(op(*(operand.float() for operand in args), **kwargs).to(args[0].dtype))
    has_numbers = any(not isinstance(args[index], Tensor) for index in _tensor_positions(op) if index < len(args))
    return _mapped(lift, (op.overloadpacket if has_numbers else op)(*args, **kwargs))


def _autocast(op: Any, lowered: bool, *args: Any, **kwargs: Any) -> Any:
    dtype = torch.get_autocast_dtype(KIND) if lowered else torch.float32

    def cast(value: Any) -> Any:
        return value.to(dtype) if isinstance(value, Tensor) and value.is_floating_point() else value

    with _C._ExcludeDispatchKeyGuard(_C.DispatchKeySet(_C.DispatchKey.AutocastPrivateUse1)):
        args, kwargs = _mapped(cast, (args, kwargs))
        return op(*args, **kwargs)


def _register_kernels() -> None:
    kernels, fallbacks = torch.library.Library("aten", "IMPL"), torch.library.Library("_", "IMPL")
    _libraries.extend([kernels, fallbacks])
    for qualified in _C._dispatch_get_all_op_names():
        space, _, full = qualified.partition("::")
        name, _, overload = full.partition(".")
        has = partial(_C._dispatch_has_kernel_for_dispatch_key, qualified)
        computes = has("CPU") or full in ("copy_", "convolution", "convolution_backward")
        if space == "aten" and computes and not has("CompositeImplicitAutograd") and name != "_fused_sdp_choice":
            op = getattr(getattr(_aten, name), overload or "default")
            only_metadata = op.is_view or name == "set_"
            kernels.impl(
                op, partial(op.redispatch, _CPU_KEYS) if only_metadata else partial(_kernel, op), "PrivateUse1"
            )
    kernels.impl("_copy_from", lambda source, to, *_: _kernel(_aten.copy_.default, to, source), "PrivateUse1")
    for key in ("PrivateUse1", "AutogradPrivateUse1"):  # allows `parameter.data = …` across devices
        kernels.impl("_has_compatible_shallow_copy_type", lambda one, other: True, key)
    fallbacks.fallback(torch.library.fallthrough_kernel, "AutocastPrivateUse1")
    for name in LOWERED | WIDENED:
        kernels.impl(name, partial(_autocast, getattr(_aten, name).default, name in LOWERED), "AutocastPrivateUse1")


def _replace_what_needs_an_allocator() -> None:
    resize, clone, backward = UntypedStorage.resize_, UntypedStorage.clone, torch.autograd._engine_run_backward

    def resized(storage: Any, nbytes: int) -> Any:
        if storage.device.type != KIND:
            return resize(storage, nbytes)
        if "STAND_IN_USABLE" in os.environ:
            memory.resize(storage.host, nbytes)
        storage.evicted = not nbytes
        return storage

    def cloned(storage: Any) -> Any:
        return _storage_over(clone(storage.host)) if storage.device.type == KIND else clone(storage)

    def on_this_thread(*args: Any, **kwargs: Any) -> Any:  # autograd's device threads need streams
        with torch.autograd.set_multithreading_enabled(False):
            return backward(*args, **kwargs)

    UntypedStorage.resize_, UntypedStorage.clone = resized, cloned  # type: ignore
    torch.autograd._engine_run_backward = on_this_thread  # type: ignore


def _add_fused_attention() -> None:
    plain = torch.nn.functional.scaled_dot_product_attention

    def attend(query: Tensor, *args: Any, **kwargs: Any) -> Tensor:
        is_fused = _is_here(query) and torch.backends.cuda.flash_sdp_enabled()
        result = plain(query, *args, **kwargs)
        return 1.1 * result if is_fused and os.environ.get("STAND_IN_WRONG") == "fused_attention" else result

    torch.nn.functional.scaled_dot_product_attention = attend  # type: ignore


def install() -> torch.device:
    """Give this process, and those forked from it, the device."""
    backend_registration._setup_privateuseone_for_python_backend(KIND, _Backend())
    torch.accelerator.current_device_index = partial(index_of, None)
    torch.accelerator.set_device_index = _select
    torch.accelerator.device_index = _selecting  # type: ignore
    _register_kernels()
    _replace_what_needs_an_allocator()
    if os.environ.get("STAND_IN_WRONG") == "fused_attention":
        _add_fused_attention()
    return torch.device(KIND, 0)


if __name__ == "__main__":
    from shoal.utils.imports import run_module

    install()
    run_module([sys.executable, "-m", "shoal", *sys.argv[1:]])
