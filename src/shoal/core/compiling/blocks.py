"""The compiled blocks of a model. Equal blocks share their code, and the model itself is never changed."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from shoal.core.compiling.check import Call, Precision, difference
from shoal.core.fusion import kind_of
from shoal.core.graph.modules.recomputing import wrapping
from shoal.devices.gpu import generators_restored, is_out_of_memory, release_cache
from shoal.devices.kernels import suits_compiled_code
from shoal.devices.torch_private import has_hooks

UNCOMPILED = "the model's blocks run uncompiled: "
_INDUCTOR_OPTIONS = {"fallback_random": True, "compile_threads": 1}
"""Dropout draws what it draws in eager blocks, and no pool of processes takes memory or outlives the worker."""

Note = Callable[[str], None]


class CompiledBlocks:
    """The blocks whose compiled code has passed the check.

    Args:
        compiled: `_forward`, compiled.
        checked: the blocks that were checked → the shape of their activation then.
        note: receives the line that says why the blocks have become eager.
    """

    def __init__(
        self,
        blocks: Sequence[nn.Module],
        compiled: Callable[..., Any],
        checked: Mapping[nn.Module, torch.Size],
        note: Note,
    ) -> None:
        self._blocks = blocks
        self._compiled = compiled
        self._checked = checked
        self._note = note

    def applied(self) -> AbstractContextManager[None]:
        """A context for one forward pass of training. Activation checkpointing is entered inside it."""
        return wrapping(self._blocks, lambda block, eager: partial(self._call, block, eager, []))

    def _call(
        self, block: nn.Module, eager: Callable[..., Any], chosen: list[bool], /, *args: Any, **kwargs: Any
    ) -> Any:
        """The output of `block`. `chosen` records whether the first call was compiled, as a recomputation must be."""
        if chosen:
            return self._run(block, args, kwargs)[0] if chosen[0] else eager(*args, **kwargs)
        problem = ""
        if self._blocks and _is_covered(block, args):
            try:
                output, is_compiled = self._run(block, args, kwargs)
            except Exception as error:
                if is_out_of_memory(error):
                    raise
                problem = f"the compiled code failed ({_cause(error)})"
            else:
                chosen.append(is_compiled)
                if not is_compiled and self._checked.get(block) == args[0].shape:
                    self._give_up("they are called in another way than they were compiled for")
                return output
        chosen.append(False)
        output = eager(*args, **kwargs)  # if this fails too, the compiler is not to blame
        if problem:
            self._give_up(problem)
        return output

    def _run(self, block: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[Any, bool]:
        with torch.compiler.set_stance("eager_on_recompile"):
            return self._compiled(block, *args, **kwargs)

    def _give_up(self, problem: str) -> None:
        self._blocks = ()
        self._note(UNCOMPILED + problem)


def compile_blocks(
    blocks: Sequence[nn.Module],
    forward_pass: Callable[[], object],
    precision: Precision,
    *,
    backend: Any,
    keeps_activations: bool,
    note: Note,
) -> CompiledBlocks | None:
    """`blocks`, compiled and checked; or None after a `note` that says why not. Weights, buffers, gradients and random
    generators are left as they were.

    Args:
        forward_pass: calls the blocks on a full micro-batch.
        precision: makes the context of a forward pass.
        keeps_activations: the blocks are not all recomputed, so what they save must fit the plan.
    """
    blocks = [block for block in blocks if _can_compile(block)]
    if not blocks:
        note(UNCOMPILED + "the model has no repeated blocks that can be compiled")
        return None
    options = _INDUCTOR_OPTIONS if backend == "inductor" else None
    try:
        with generators_restored(next(blocks[0].parameters()).device):
            whole = torch.compile(_forward, backend=backend, options=options, fullgraph=True, dynamic=False)
            calls = _first_calls(blocks, forward_pass, precision)
            check = partial(difference, precision=precision, keeps_activations=keeps_activations)
            problems = (check(call, lambda *args, **kwargs: whole(*args, **kwargs)[0]) for call in calls)
            problem = next(filter(None, problems), "")
        if not problem:
            return CompiledBlocks(blocks, whole, {call.block: call.args[0].shape for call in calls}, note)
    except Exception as error:
        problem = f"compiling failed ({_cause(error)})"
    finally:
        release_cache()
    note(UNCOMPILED + problem)
    return None


def _forward(block: nn.Module, /, *args: Any, **kwargs: Any) -> tuple[Any, bool]:
    """The output of the block's own code, and whether that has run compiled."""
    return type(block).forward(block, *args, **kwargs), torch.compiler.is_compiling()


def _can_compile(block: nn.Module) -> bool:
    return "forward" not in vars(block) and all(map(suits_compiled_code, block.parameters()))


def _is_covered(block: nn.Module, args: Sequence[Any]) -> bool:
    """Whether the compiled code may stand for this call. It would skip the hooks of the block's parts."""
    is_training = torch.is_grad_enabled() and bool(args) and isinstance(args[0], Tensor) and args[0].requires_grad
    return is_training and not any(has_hooks(part) for part in block.modules() if part is not block)


class _Recorded(BaseException):
    """Ends a pass early. Not an `Exception`, so that the model's code does not catch it."""


def _first_calls(blocks: Sequence[nn.Module], forward_pass: Callable[[], object], precision: Precision) -> list[Call]:
    """The first call of each kind of block in `forward_pass`."""
    kinds = {kind_of(block) for block in blocks}
    calls = dict[Hashable, Call]()

    def record(block: nn.Module, eager: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        calls.setdefault(kind_of(block), Call(block, args, kwargs))
        if calls.keys() == kinds:
            raise _Recorded
        return eager(*args, **kwargs)

    recording = wrapping(blocks, lambda block, eager: partial(record, block, eager))
    with suppress(_Recorded), recording, torch.no_grad(), precision():
        forward_pass()
    return [*calls.values()]


def _cause(error: Exception) -> str:
    """The first line of the error that the compiler has wrapped."""
    inner = getattr(error, "inner_exception", error)
    first_line = str(inner).strip().partition("\n")[0]
    return f"{type(inner).__name__}: {first_line[:160]}"
