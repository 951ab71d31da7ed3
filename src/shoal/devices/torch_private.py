"""Every private torch API that Shoal uses.

torch may change these in any release. Each has a test in ``tests/devices/test_torch_private.py``, so that a new release
fails there, by name, and is handled here. ``tests/house/test_torch_private.py`` keeps them out of other modules.

The imports at the top are of modules that ``import torch`` has already loaded. The compiler and torch.distributed are
imported on first use.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from datetime import timedelta
from pathlib import Path
from types import FrameType
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch._ops import OpOverload as OpOverload
from torch._subclasses.fake_tensor import FakeTensor
from torch._subclasses.fake_tensor import FakeTensorMode as FakeTensorMode
from torch._subclasses.fake_tensor import is_fake as is_fake
from torch._subclasses.fake_tensor import maybe_get_fake_mode as maybe_get_fake_mode
from torch._subclasses.fake_tensor import unset_fake_temporarily as unset_fake_temporarily
from torch.autograd.function import BackwardCFunction
from torch.nn.modules import module as _nn_module
from torch.nn.modules.batchnorm import _BatchNorm, _NormBase
from torch.utils._mode_utils import no_dispatch
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes, _get_current_dispatch_mode
from torch.utils._python_dispatch import is_traceable_wrapper_subclass as is_traceable_wrapper_subclass
from torch.utils._pytree import tree_flatten as tree_flatten
from torch.utils._pytree import tree_leaves as tree_leaves
from torch.utils._pytree import tree_map_only as tree_map_only
from torch.utils._pytree import tree_unflatten as tree_unflatten

_C = cast(Any, torch._C)

# ---------------------------------------------------------------------------------------------------------- modules

BatchNormBase = _BatchNorm
"""The base class of all batch norms."""
NormBase = _NormBase
"""The base class of batch and instance norms, which may have running statistics."""


def own_parameters(module: nn.Module) -> dict[str, nn.Parameter | None]:
    """The module's table of parameters, without its children's. Writing to it bypasses checks and hooks."""
    return module._parameters


def own_buffers(module: nn.Module) -> dict[str, Tensor | None]:
    """The module's table of buffers, like `own_parameters`."""
    return module._buffers


def own_children(module: nn.Module) -> dict[str, nn.Module | None]:
    """The module's table of submodules, like `own_parameters`. A shared submodule appears under each of its names."""
    return module._modules


def non_persistent_buffers(module: nn.Module) -> set[str]:
    """The module's set of the buffer names that `state_dict` omits."""
    return module._non_persistent_buffers_set


def set_non_persistent_buffers(module: nn.Module, names: set[str]) -> None:
    module._non_persistent_buffers_set = set(names)


def set_own_tables(
    module: nn.Module, parameters: dict[str, nn.Parameter | None], children: dict[str, nn.Module | None]
) -> None:
    """Give a shallow copy of a module its own tables of parameters and submodules."""
    vars(module).update(_parameters=parameters, _modules=children)


def forward_hooks(module: nn.Module) -> list[Callable[..., Any]]:
    """The hooks that run after the module's forward pass."""
    return list(module._forward_hooks.values())


def has_backward_hooks(module: nn.Module) -> bool:
    """Whether a hook runs after the module's backward pass."""
    return bool(module._backward_hooks)


def has_hooks(module: nn.Module) -> bool:
    """Whether a hook runs before or after the module's forward or backward pass."""
    return bool(
        module._forward_hooks or module._forward_pre_hooks or module._backward_hooks or module._backward_pre_hooks
    )


def has_global_forward_hooks() -> bool:
    """Whether a hook runs before or after the forward pass of every module."""
    return bool(_nn_module._global_forward_hooks or _nn_module._global_forward_pre_hooks)


@contextmanager
def converting_in_place() -> Iterator[None]:
    """Make ``module.to(…)`` assign to each parameter's data, so that it works on fake tensors and keeps ties."""
    usual = nn.Module._apply

    def convert(module: nn.Module, fn: Callable[[Tensor], Tensor], recurse: bool = True) -> nn.Module:
        for child in module.children() if recurse else ():
            child._apply(fn)
        for parameter in module._parameters.values():
            if parameter is not None:
                parameter.data = fn(parameter.data)
        module._buffers.update({name: b if b is None else fn(b) for name, b in module._buffers.items()})
        return module

    nn.Module._apply = convert  # type: ignore[assignment]
    try:
        yield
    finally:
        nn.Module._apply = usual  # type: ignore[method-assign]


# ---------------------------------------------------------------------------------------------------------- tensors


def new_fake_mode() -> FakeTensorMode:
    """A mode in which new tensors are fake, and which also takes real ones as inputs."""
    return cast(Any, FakeTensorMode)(allow_non_fake_inputs=True)


def fake_parameter(mode: FakeTensorMode, shape: Sequence[int], dtype: torch.dtype) -> nn.Parameter:
    """A frozen parameter of `mode`. `nn.Parameter` would take two more of its slow dispatches."""
    with mode:
        fake: Any = torch.empty(tuple(shape), dtype=dtype)
    fake._is_param = True
    return fake


def is_plain_fake(value: Any) -> bool:
    """Whether it is a fake tensor on the CPU of which nothing is known but its dtype and its static, dense layout."""
    if type(value) is not FakeTensor or value.constant is not None or value.fake_mode.shape_env is not None:
        return False
    return value.fake_device.type == "cpu" and value.layout == torch.strided and not value.dtype.is_complex


def fake_beside(
    other: Any, shape: Sequence[int], strides: Sequence[int], offset: int, dtype: torch.dtype, *, is_view: bool
) -> Tensor:
    """A fake tensor of the mode and device of `other`, made without a dispatch. A view has the storage of `other`."""
    with no_dispatch():
        meta = torch.empty_strided(shape, strides, dtype=dtype, device="meta")
        if is_view:
            meta.set_(other.untyped_storage(), offset, shape, strides)
    return FakeTensor(other.fake_mode, meta, other.fake_device)


def storage_id(storage: torch.UntypedStorage) -> int:
    """Identifies a storage while it lives, also one without memory, whose `data_ptr` is 0."""
    return storage._cdata


def is_only_view(tensor: Tensor) -> bool:
    """Whether no other tensor has the storage of this one."""
    storage = tensor.untyped_storage()
    return _C._storage_Use_Count(storage._cdata) <= 2  # the Python object of the storage counts too


def tensor_version(tensor: Tensor) -> int:
    """How often the tensor, or a view of it, has been written in place."""
    return tensor._version


def view_base(tensor: Tensor) -> Tensor:
    """The tensor of which this one is a view, or itself."""
    return tensor if tensor._base is None else tensor._base


def sparse_count(tensor: Tensor) -> int:
    """The number of elements that a sparse tensor stores."""
    return tensor._nnz()


def sparse_indices(tensor: Tensor) -> Tensor:
    """The indices of a COO tensor, which need not be coalesced."""
    return tensor._indices()


def sparse_values(tensor: Tensor) -> Tensor:
    """The values of a COO tensor, which need not be coalesced."""
    return tensor._values()


def load_without_values(file: Path) -> Any:
    """The content of a ``torch.save`` file in zip format, with tensors that have only a `checkpoint_offset`."""
    if torch.__version__ >= "2.13":
        return torch.load(file, map_location="meta", weights_only=True)
    with new_fake_mode():  # older releases record offsets only in this mode, which takes a second to start
        return torch.load(file, map_location="cpu", weights_only=True)


def checkpoint_offset(tensor: Tensor) -> int:
    """Where the tensor's storage begins in the file from which `load_without_values` read it."""
    return cast(Any, tensor.untyped_storage())._checkpoint_offset


def wrapper_tensor(cls: type[Tensor], like: Tensor, device: torch.device) -> Any:
    """An instance of a tensor subclass that has no storage, with the shape, strides and dtype of `like`."""
    return cast(Any, Tensor)._make_wrapper_subclass(
        cls, like.shape, strides=like.stride(), dtype=like.dtype, device=device
    )


NO_TORCH_FUNCTION: Any = _C._disabled_torch_function_impl
"""The ``__torch_function__`` of a tensor subclass that handles operators only in ``__torch_dispatch__``."""


def add_each(targets: list[Tensor], values: list[Tensor]) -> None:
    """Add each of `values` to its target in place, with one operator."""
    cast(Any, torch)._foreach_add_(targets, values)


def copy_each(targets: list[Tensor], values: list[Tensor]) -> None:
    """As `add_each`, but overwrites the targets."""
    cast(Any, torch)._foreach_copy_(targets, values)


def scale_each(targets: list[Tensor], factor: float) -> None:
    """As `add_each`, but multiplies the targets by `factor`."""
    cast(Any, torch)._foreach_mul_(targets, factor)


# -------------------------------------------------------------------------------------------------------- operators

_aten = torch.ops.aten
UNSAFE_VIEW = _aten._unsafe_view.default
"""A view that is not tagged as one."""
TO_COPY = _aten._to_copy.default
"""What `Tensor.to` dispatches to."""
ASSERT_TENSOR_METADATA = _aten._assert_tensor_metadata.default
"""The check of dtype and device that `torch.export` inserts."""
SAFE_SOFTMAX = _aten._safe_softmax.default
"""A softmax that gives 0 for a fully masked row."""
SOFTMAX_BACKWARD = _aten._softmax_backward_data
CPU_ATTENTION = _aten._scaled_dot_product_flash_attention_for_cpu
CPU_ATTENTION_BACKWARD = _aten._scaled_dot_product_flash_attention_for_cpu_backward


class DispatchMode(TorchDispatchMode):
    """A dispatch mode that does not import the compiler, which takes seconds."""

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False


def current_dispatch_mode() -> TorchDispatchMode | None:
    """The innermost dispatch mode that is active."""
    return _get_current_dispatch_mode()


def without_dispatch_modes() -> AbstractContextManager[Any]:
    """A context in which no dispatch mode is active."""
    return _disable_current_modes()


def schema_of(operator: Any) -> Any:
    """The `torch.FunctionSchema` of an operator overload, or None for any other callable."""
    return getattr(operator, "_schema", None)


def import_compiler() -> None:
    """Import now what torch would import with the first optimizer."""
    importlib.import_module("torch._dynamo")


def is_compiler_imported() -> bool:
    """Until it is, nothing can have been compiled."""
    return "torch._dynamo" in sys.modules


def mark_dynamic_batch(tensor: Tensor) -> None:
    """Ask ``torch.compile`` for code that takes other sizes in the first dimension of `tensor`, if it can."""
    importlib.import_module("torch._dynamo").maybe_mark_dynamic(tensor, 0)


def is_compiler_error(error: BaseException) -> bool:
    """Whether ``torch.compile`` itself has failed, rather than the compiled code."""
    return type(error).__module__.startswith(("torch._dynamo", "torch._inductor"))


# --------------------------------------------------------------------------------------------------------- autograd


def saved_tensor_hooks() -> Any:
    """The innermost pair of hooks for saved tensors, or None."""
    return _C._autograd._top_saved_tensors_default_hooks(True)


def next_node_number() -> int:
    """The sequence number that this thread's next autograd node will get."""
    return _C._autograd._get_sequence_nr()


def node_number(node: Any) -> int:
    """The sequence number of an autograd node."""
    return node._sequence_nr()


def current_node() -> Any:
    """The autograd node that is running, or None."""
    return _C._current_autograd_node()


def current_backward_id() -> int:
    """Identifies the backward pass that is running; -1 outside one."""
    return _C._current_graph_task_id()


def after_backward(callback: Callable[[], object]) -> None:
    """Call `callback` at the end of the backward pass that is running."""
    cast(Any, torch.autograd.Variable)._execution_engine.queue_callback(callback)


def custom_function_of(node: Any) -> type | None:
    """The `autograd.Function` that made an autograd node; None for built-in and `torch.library` operators."""
    function = cast(Any, node)._forward_cls if isinstance(node, BackwardCFunction) else None
    return None if function is None or function.__module__.startswith("torch._library") else function


HANDLES_LOSS_SCALING = "_step_supports_amp_scaling"
"""If this attribute of an optimizer is true, `GradScaler` always calls its `step`, and leaves unscaling to it."""


def runs_step_hooks(optimizer: torch.optim.Optimizer) -> bool:
    """Whether its `step` calls the registered hooks. It does not if its class skips ``Optimizer.__init__``."""
    return getattr(type(optimizer).step, "hooked", False)


# ------------------------------------------------------------------------------------------------------ distributed


def ignored_by_ddp(module: nn.Module) -> list[str]:
    """The names of the parameters and buffers that the module asks DDP not to synchronise."""
    return list(getattr(module, "_ddp_params_and_buffers_to_ignore", None) or ())


def checkpoint_prefix() -> str | None:
    """While ``torch.distributed.checkpoint`` lists a module's members, that module's name: empty for the root.

    It derives parameter names from ``named_children``, and leaves out the ``module`` of DDP but of no other wrapper.
    """
    frame = _checkpoint_frame("recurse")
    return None if frame is None else frame.f_locals.get("curr_fqn")


def checkpoint_initialises_optimizer() -> bool:
    """Whether ``torch.distributed.checkpoint`` is taking the empty step that creates an optimizer's state."""
    return _checkpoint_frame("_init_optim_state") is not None


def _checkpoint_frame(function: str) -> FrameType | None:
    """The innermost running call of `function` in ``torch.distributed.checkpoint.state_dict``."""
    module = sys.modules.get("torch.distributed.checkpoint.state_dict")
    frame = None if module is None else sys._getframe()
    while frame is not None and not (frame.f_code.co_name == function and frame.f_globals is vars(module)):
        frame = frame.f_back
    return frame


def default_store() -> Any:
    """The key-value store of the default process group."""
    return importlib.import_module("torch.distributed.distributed_c10d")._get_default_store()


def gloo_options(host: str, timeout: timedelta) -> Any:
    """Options for a Gloo process group that listens on `host`."""
    gloo = importlib.import_module("torch.distributed").ProcessGroupGloo
    options = with_timeout(gloo._Options(), timeout)
    options._devices = [gloo.create_device(hostname=host)]
    return options


def with_timeout(options: Any, timeout: timedelta) -> Any:
    """Set the default timeout in a process group's options, and return them."""
    options._timeout = timeout
    return options
