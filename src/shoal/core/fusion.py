"""Operator fusion: the forward passes of some modules, the *regions*, are given to ``torch.compile``.

A region's backward pass becomes one operator, so none of its gradients is ready before all are.
"""

from __future__ import annotations

import os
import shutil
import warnings
from collections.abc import Hashable, Iterator, Sequence
from contextlib import contextmanager
from fnmatch import fnmatchcase
from functools import partial
from typing import Any

import torch
from torch import nn

from shoal.core.graph.layers import repeated
from shoal.core.plan import Plan
from shoal.devices.torch_private import is_compiler_error
from shoal.errors import Notice, UserError
from shoal.job import Job
from shoal.utils import schema

COMPILERS = ("g++", "clang++", "c++", "cl")
NO_COMPILER = "no operator fusion: torch.compile needs a C++ compiler, and none was found; install g++ or set CXX"


def can_compile(backend: str) -> bool:
    """Whether this machine has the compiler that `backend` needs."""
    names = [os.environ["CXX"]] if "CXX" in os.environ else COMPILERS
    return backend != "inductor" or any(map(shutil.which, names))


def allows_fusion(plan: Plan) -> bool:
    """Whether every device runs the whole model's own code, and neither recomputes nor offloads activations."""
    plain = all(not s.recompute and s.memory == "resident" for route in plan.routes for s in route.segments)
    return plain and not plan.pipelined and plan.experts is None


def fused_patterns(job: Job, plan: Plan) -> list[str]:
    """The patterns of the modules that are compiled under `plan`."""
    return job.plan.fuse if isinstance(job.plan.fuse, list) and allows_fusion(plan) else []


def regions_of(model: nn.Module, patterns: Sequence[str]) -> dict[str, nn.Module]:
    """Path → module, for the outermost modules that match one of `patterns`.

    Raises:
        UserError: a pattern matches no module that computes.
    """
    modules = {path: m for path, m in model.named_modules() if path and type(m).forward is not nn.Module.forward}
    for pattern in patterns:
        if not any(fnmatchcase(path, pattern) for path in modules):
            hint = schema.nearest(pattern, list(modules))
            raise UserError(f"no module with a forward pass is called {pattern!r}", key="plan.fuse", hint=hint)
    found = dict[str, nn.Module]()
    for path, module in modules.items():
        if any(fnmatchcase(path, each) for each in patterns) and not path.startswith(tuple(f"{p}." for p in found)):
            found[path] = module
    return found


def block_kinds(model: nn.Module) -> dict[str, Hashable]:
    """The path of each repeated block that is trained → its `kind_of`."""
    blocks = set(repeated(model))
    return {
        path: kind_of(module)
        for path, module in model.named_modules()
        if module in blocks and any(p.requires_grad for p in module.parameters())
    }


def kind_of(module: nn.Module) -> Hashable:
    """Modules of one kind share their compiled code."""
    return type(module), *(tuple(p.shape) for p in module.parameters())


class Fusion:
    """The compiled regions of a model. Where compiling fails, they run uncompiled after a notice."""

    def __init__(self, model: nn.Module, patterns: Sequence[str], backend: str) -> None:
        regions = [module for module in regions_of(model, patterns).values() if "forward" not in vars(module)]
        if not can_compile(backend):
            warnings.warn(NO_COMPILER, Notice, stacklevel=2)
            regions = []
        self._compiled = {module: torch.compile(module.forward, backend=backend) for module in regions}
        self._failed = False

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Forward passes in this context use the compiled regions. Outside it the model is unchanged, so it can be
        copied, evaluated and saved."""
        for module in self._compiled:
            module.forward = partial(self._forward, module, module.forward)
        try:
            yield
        finally:
            for module in self._compiled:
                del module.forward

    def _forward(self, module: nn.Module, plain: Any, /, *args: Any, **named: Any) -> Any:
        if not self._failed:
            try:
                return self._compiled[module](*args, **named)
            except Exception as error:
                if not is_compiler_error(error):
                    raise
                self._failed, why = True, str(error).strip().partition("\n")[0]
                warnings.warn(f"no operator fusion: torch.compile failed: {why}", Notice, stacklevel=2)
        return plain(*args, **named)
