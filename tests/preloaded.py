"""Importing this module pays the fixed costs of commands, so that processes forked afterwards do not repeat them.

It also shortens their measurement of the device, and paces their endless runs.
"""

import atexit
import gc
import importlib.util
import os
import pkgutil
import weakref
from contextlib import suppress

import pacing
import shoal
import shortcuts
from shoal.cli.main import app
from shoal.core.checks import verdicts
from shoal.errors import UserError
from shoal.preparation import resources
from shoal.processes import preloading
from shoal.utils import registry

PACKAGES = (
    "analysis",
    "cli",
    "launcher",
    "club",
    "core",
    "data",
    "elastic",
    "evaluation",
    "export",
    "memory",
    "mixing",
    "models",
    "optim",
    "planners",
    "preparation",
    "processes",
    "roster",
    "runtime",
    "shared_scripts",
    "systems",
    "tasks",
    "transport",
    "worlds",
)
LIBRARIES = (
    "torch._dynamo",
    "torch.export._trace",
    "sympy.combinatorics",
    "sympy.tensor.tensor",
    "rich._emoji_codes",
    "pytest",
    "hypothesis",
    "iroh",
)
PRETRAINED = (
    "peft",
    "transformers.models.auto.modeling_auto",
    "transformers.models.auto.tokenization_auto",
    "transformers.models.llama.modeling_llama",
)


def modules_of(package):
    paths = [os.path.join(shoal.__path__[0], package)]
    names = [module.name for module in pkgutil.walk_packages(paths, f"shoal.{package}.")]
    return [name for name in names if not is_program(name)]


def is_program(name):
    """``python -m`` warns of a module that is already imported."""
    return '__name__ == "__main__"' in importlib.util.find_spec(name).loader.get_source(name) or "__main__" in name


def preload():
    os.environ.setdefault("USE_HUB_KERNELS", "NO")  # as the product does before it imports transformers
    names = [*LIBRARIES, *(name for package in PACKAGES for name in modules_of(package))]
    if preloading.pretrained_modules():
        names += PRETRAINED
    for name in names:
        with suppress(ImportError, UserError):  # an extra is missing
            importlib.import_module(name)
    if preloading.pretrained_modules():  # with a GPU, a backward pass starts threads
        importlib.import_module("warm_up").run()
    for kind in registry.KINDS:
        registry.names(kind)
    shortcuts.install()
    shortcuts.command_tree(app)
    shared_cache = verdicts.cache_folder()
    verdicts.cache_folder = lambda: shared_cache  # every new home would try the same architecture again
    verdicts._versions()
    resources.MEASURE_S = 0.05
    for finalizer in [*weakref.finalize._registry]:
        finalizer.atexit = False  # every command would unregister all of torch's operators


gc.disable()
preload()
pacing.install()
gc.freeze()
atexit.register(gc.unfreeze)  # Triton would report the frozen objects as leaks
gc.enable()
