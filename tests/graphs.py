"""A pytest plug-in that captures each model's graph once per process, whichever folder the model is in.

The key holds the model's structure and values, the loss and the trial batch. It cannot see patches, so the cache is off
while `monkeypatch` has replaced anything that a capture may run.
"""

import hashlib
import inspect
import re
import warnings
from functools import partial

import pytest
import torch

from shoal.core import loading
from shoal.core.graph import choice, fake_tensors
from shoal.core.graph.modules import eager
from shoal.devices import kernels
from shoal.errors import Notice
from shoal.tensors import placeholders

UNRELATED = (
    "shoal.cli",
    "shoal.api",
    "shoal.launcher",
    "shoal.utils.waiting",
    "shoal.club",
    "shoal.elastic",
    "shoal.evaluation",
    "shoal.export",
    "shoal.preparation",
    "shoal.processes",
    "shoal.roster",
    "shoal.runtime",
    "shoal.shared_scripts",
    "shoal.systems",
    "shoal.worlds",
    "shoal.inference",
    "shoal.devices.heap",
    "shoal.utils.signals",
    "shoal.compress",
    "shoal.mixing",
    "shoal.simulation",
    "shoal.transport",
    "shoal.analysis",
    "shoal.planners",
    "shoal.core.state",
    "shoal.core.checks.verdicts",
    "huggingface_hub",
)
"""Packages whose patches leave the cache on."""
KNOWN = ("shoal.", "torch.", "transformers.", "peft.", "runtime.worker.networks")
"""Other models may depend on anything."""
MOST_ELEMENTS = 2e6
_graph_of = choice.graph_of
_output_like = eager._output_like
_graph_key = loading._graph_key
_graphs = {}
_outputs = {}
_patches = []
_runner = eager.Runner(span=None)
"""Remembers for all stages of this process which layers preserve their shapes."""


def is_patched():
    targets = [target for patch in _patches for target, *_ in patch._setattr]
    return not all(getattr(inspect.getmodule(target), "__name__", "").startswith(UNRELATED) for target in targets)


def is_known(model):
    return all(type(module).__module__.startswith(KNOWN) for module in model.modules())


def settings_of(module):
    plain = (bool, int, float, str, tuple, torch.dtype)
    settings = {name: value for name, value in vars(module).items() if isinstance(value, plain)}
    settings.pop("name_or_path", None)
    return type(module), settings, len(module._forward_hooks), len(module._forward_pre_hooks)


def key_of(model, loss, batch, options):
    """None for a model that is not cached."""
    tensors = [*model.parameters(), *model.buffers(), *batch]
    if not is_known(model):
        return None
    if fake_tensors.has_fake_parameters(model) or sum(tensor.numel() for tensor in tensors) > MOST_ELEMENTS:
        return None
    if any(placeholders.is_placeholder(tensor) or not tensor.is_cpu for tensor in tensors):
        return None
    layouts = [(tensor.shape, tensor.dtype, tensor.requires_grad) for tensor in tensors]
    modules = [(name, settings_of(module)) for name, module in model.named_modules()]
    config = re.sub(r'"_name_or_path.*', "", repr(getattr(model, "config", None)))
    digest = hashlib.sha256(repr([layouts, modules, config, loss, options, kernels.planning_for_gpu.get()]).encode())
    for tensor in tensors:
        digest.update(tensor.detach().contiguous().flatten().view(torch.uint8).numpy())
    return digest.digest()


def graph_of(model, loss, batch, **options):
    if is_patched() or (key := key_of(model, loss, batch, options)) is None:
        return _graph_of(model, loss, batch, **options)
    if key not in _graphs:
        with warnings.catch_warnings(record=True) as notices:
            warnings.simplefilter("always", Notice)
            _graphs[key] = _graph_of(model, loss, batch, **options), notices, loss  # the key may hold its address
    graph, notices, _ = _graphs[key]
    for notice in notices:
        warnings.warn(notice.message, stacklevel=2)
    return graph


def output_like(module, forward, leaves, layout):
    """Every new stage would trace the layers before it again."""
    if is_patched() or not is_known(module):
        return _output_like(module, forward, leaves, layout)
    parts = [(settings_of(part), part.extra_repr()) for part in module.modules()]
    dtypes = [weight.dtype for part in module.modules() for weight in eager._weights(part).values()]
    autocast = torch.is_autocast_enabled("cpu") and torch.get_autocast_dtype("cpu")
    layer = repr([parts, dtypes, autocast])
    key = layer, tuple(map(eager._described, leaves))
    if key not in _outputs:
        kind = layer, tuple(eager._described(leaf, shape=False) for leaf in leaves)
        _outputs[key] = _runner._output(kind, leaves, partial(_output_like, module, forward, leaves, layout))
    return _outputs[key]


def install():
    choice.graph_of = graph_of
    eager._output_like = output_like


class KeptGraphs(dict):
    """The product's cache, which is keyed by the job, without its eviction. It also holds the tests' own models."""

    def clear(self):
        pass


@pytest.fixture(scope="module", autouse=True)
def _graphs_of_this_file():
    loading._captured = KeptGraphs()


@pytest.fixture(autouse=True)
def _graph_cache(request):
    if "monkeypatch" in request.fixturenames:
        _patches.append(request.getfixturevalue("monkeypatch"))
    loading._graph_key = lambda *arguments: _graph_key(*arguments) + (request.node.nodeid if is_patched() else "")
    yield
    _patches.clear()
