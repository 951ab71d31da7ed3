"""Chooses and imports the libraries that a launcher shares with its forked workers."""

from __future__ import annotations

import atexit
import gc
import importlib
import os
import re
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from shoal.devices.hardware import has_gpu_driver
from shoal.utils import limits

SHARED_MODULES = ("torch", "shoal.preparation.prepare", "shoal.processes.session")
"""Modules that the launcher and the workers both import."""
PRETRAINED_MODULES = ("transformers", "peft")


def pretrained_modules() -> tuple[str, ...]:
    """The modules to preload for a pretrained model.

    Empty on a machine with a GPU: these libraries may initialise CUDA, which does not survive a fork.
    """
    return () if has_gpu_driver() else PRETRAINED_MODULES


def modules_for(job: Path, overrides: Sequence[str] | None) -> tuple[str, ...]:
    """The modules that a job's workers will probably import, guessed from its text before it is parsed."""
    with suppress(OSError):
        readable = job.is_file() and job.stat().st_size <= limits.SETTINGS_BYTES
        texts = [job.read_text(errors="replace") if readable else "", *(overrides or ())]
        if any(re.search(r"^[^#\n]*\b(pretrained\s*=|kernels\s*=\W*fused)", text, re.MULTILINE) for text in texts):
            return pretrained_modules()
    return ()


def modules_to_join(run: str) -> tuple[str, ...]:
    """The modules to preload for a run's folder or an invitation.

    An invitation does not name its model, so a pretrained one is assumed. Launcher and workers would otherwise import
    its libraries separately, which takes twice the time and memory.
    """
    if os.path.isdir(run):  # Path.is_dir would raise: an invitation is too long for a path
        return modules_for(Path(run) / "job.toml", None)
    return pretrained_modules()


def import_libraries(modules: Sequence[str] = ()) -> None:
    """Import the libraries needed for planning, unless torch is already imported."""
    if "torch" not in sys.modules:
        import_without_gc(SHARED_MODULES)
        if "transformers" in modules:
            os.environ.setdefault("USE_HUB_KERNELS", "NO")  # it is read on import
        with suppress(ImportError):  # reported where they are used
            import_without_gc(modules)


def import_without_gc(names: Sequence[str] = (), *, compiler: bool = False) -> None:
    """Import without garbage collection, which takes a fifth of the import time and would later make every forked
    process copy the shared pages."""
    gc.disable()
    try:
        for name in names:
            importlib.import_module(name)
        if compiler:
            from shoal.devices.torch_private import import_compiler

            import_compiler()
    finally:
        gc.freeze()
        atexit.register(gc.unfreeze)  # extensions such as Triton would report the frozen objects as leaks
        gc.enable()
