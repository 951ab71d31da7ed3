"""A machine of `gpu.typical` in miniature: the stand-in device, and main and pinned memory, with enforced limits.

The model is `NARROWER` times as narrow as an 8B model, and so are its rank and the lengths of its records. It has
1 / `SHALLOWER` of the layers. Weights, adapters, saved activations and caches then all shrink by `SCALE`, and so do the
machine's memory and Shoal's constants for sizes. One layer's working memory is `SHALLOWER` times too large.

Cards take CUDA's branches (`gpu.streams`), and Apple's GPU those of MPS. What the runtimes take is assumed here, apart
from Shoal's own figures.

Each process counts its own tensors. It writes a line to `LOG` after each step, and one for each refused allocation.
"""

import json
import os
import sys
import threading
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import _disable_current_modes

from gpu import stand_in, streams, typical
from gpu.ledger import Ledger
from shoal.club import needs
from shoal.cluster import cards
from shoal.compress import _device
from shoal.core import costs, rows
from shoal.core.graph import fake_tensors
from shoal.core.state import checkpoint, packing, transfer
from shoal.devices import gpu, hardware, kernels
from shoal.devices.torch_private import DispatchMode
from shoal.inference import answer_memory
from shoal.job import job as jobs
from shoal.memory import _place, _saved
from shoal.mixing.deltas import agreed, messages, undo_log
from shoal.models import weight_files
from shoal.models.frozen import quantize, stored
from shoal.models.generation import batching
from shoal.models.lean import head
from shoal.planners.memory import overhead
from shoal.runtime.loop import run
from shoal.runtime.loop.epoch_loop import Training
from shoal.utils import cgroups

NARROWER = 16
SHALLOWER = 6
SCALE = NARROWER**2 * SHALLOWER
SHAPES = typical.QWEN3_8B | {
    "hidden_size": 4096 // NARROWER,
    "intermediate_size": 12288 // NARROWER,
    "num_hidden_layers": 36 // SHALLOWER,
    "num_attention_heads": 8,
    "num_key_value_heads": 2,
    "head_dim": 32,
    "vocab_size": 151936 * NARROWER // SCALE,
    "max_position_embeddings": 40960 // NARROWER,
}
RANK = f"model.adapt.rank={16 // NARROWER}"
PRETRAINING_LAYERS = 9
PRETRAINING_SCALE = NARROWER**2 * 17 // PRETRAINING_LAYERS
PRETRAINING = {
    "model.args.hidden_size": 1536 // NARROWER,
    "model.args.intermediate_size": 3840 // NARROWER,
    "model.args.num_hidden_layers": PRETRAINING_LAYERS,
    "model.args.num_attention_heads": 12,
    "model.args.vocab": 32768 * NARROWER // PRETRAINING_SCALE,
    "data.sequence": 2048 // NARROWER,
}
"""The model of ``shoal pretrain --size 560M``. It keeps half of its 17 layers, since it has little memory to spare."""
LARGE_SCALE = NARROWER**2
LARGE = {
    "model.args.hidden_size": 2048 // NARROWER,
    "model.args.intermediate_size": 5120 // NARROWER,
    "model.args.num_hidden_layers": 28,
    "model.args.num_attention_heads": 16,
    "model.args.vocab": 32768 // NARROWER,
    "data.sequence": 2048 // NARROWER,
}
"""That of ``--size 1.5B``, with all its layers."""
LOG = "memory.jsonl"
CONTEXT_BYTES = 550e6
"""What a process takes of a GPU's memory beside its tensors."""
PROCESS_BYTES = 380e6
DRIVER_BYTES = 670e6
"""What Python, torch and transformers take of the main memory, and the GPU's libraries once it is used."""
MACOS_BYTES = 3.5e9
"""What macOS and a few programs still take once their pages are compressed."""
PREFIX = "Stand-in for "

local = sys.modules["shoal.cluster.local"]  # the package has a function of this name

_SIZES = {
    overhead: ["MINIATURE", "TORCH_BYTES", "TRANSFORMERS_BYTES", "KERNEL_BYTES", "CONTEXT_BYTES", "DRIVER_BYTES"],
    cgroups: ["MACOS_BYTES"],
    costs: ["MAPPED_BYTES"],
    packing: ["MEMORY_BYTES"],
    undo_log: ["LARGE_MODEL"],
    run: ["LARGE_BYTES"],
    hardware: ["WSL_PINNED_BYTES"],
    fake_tensors: ["LARGE_BYTES"],
    local: ["MAIN_STEP_BYTES"],
    needs: ["MODEST_BYTES", "SMALL_GPU_BYTES"],
}
"""Constants that shrink like the weights, by their module."""
_MATRICES = {
    agreed: ["SLAB"],
    transfer: ["CHUNK"],
    messages: ["BATCH_ELEMENTS"],
    stored: ["GPU_TILE"],
    weight_files: ["SLICE"],
}
"""Those that shrink like one matrix."""
_LENGTHS = {
    _place: ["LARGE"],
    _saved: ["SMALL"],
    answer_memory: ["USUAL_CONTEXT"],
    batching: ["MOST_PADDING", "HEADROOM"],
    head: ["_LEAST_WORDS"],
    jobs: ["FUSED_PASS_TOKENS"],
    kernels: ["SHAPE_STEP"],
    quantize: ["_SLICE"],
    rows: ["LONGEST_ROW"],
}
"""Those that shrink like the tokens, or like a vector."""
_aten = torch.ops.aten
_NF4_LEVELS = quantize.nf4_levels()
_libraries = []


def install(name, scale=SCALE):
    """Make this process, and those forked from it, the machine of this name, with 1 / `scale` of its memory."""
    machine = typical.ALL_MACHINES[name]
    log = Path(LOG).resolve()
    _shrink_constants(scale)
    _install_cards(machine, scale)
    stand_in.memory.error = partial(_refusal, log, torch.OutOfMemoryError)
    main = Ledger("main memory", partial(_refusal, log, MemoryError), (main_bytes(machine) - PROCESS_BYTES) / scale)
    pinned = Ledger("pinned memory", partial(_refusal, log, RuntimeError), machine.pinned_bytes / scale)

    def load_driver():
        main.limit_bytes -= DRIVER_BYTES / scale

    stand_in.rules.on_first_use = load_driver
    cgroups.memory_bytes = lambda: 1e9 * machine.main_gb / scale
    cgroups.free_memory_bytes = lambda: 1e9 * machine.free_gb / scale
    hardware.system = SimpleNamespace(IS_WINDOWS=machine.system == "Windows", is_wsl=lambda: machine.system == "WSL")
    if machine.is_mac:
        _replace(hardware, "shares_host_memory", lambda kind: kind == stand_in.KIND)
    else:
        _compute_like_cuda()
        _compile_like_cuda()
        _stream_like_cuda(pinned)
    torch.set_num_threads(1)  # OpenMP's threads would not survive the forks that follow
    quantize._by_leading_bits()  # a table of a fixed size
    _count_host_tensors(main, pinned)
    _exempt_mapped_shards(main)
    _log_steps(log, {"card": stand_in.memory, "main": main, "pinned": pinned})


def main_bytes(machine):
    """What all of Shoal's workers can really get of the main memory."""
    return 1e9 * machine.main_gb - MACOS_BYTES if machine.is_mac else 1e9 * machine.free_gb


def _install_cards(machine, scale):
    """With their speeds, a step takes 1 / `scale` of its real time."""
    settings = {
        "MODEL": lambda gpu: PREFIX + gpu.model,
        "MEMORY": lambda gpu: gpu.memory_bytes / scale,
        "FREE": lambda gpu: machine.card_free * gpu.memory_bytes / scale,
        "USABLE": lambda gpu: (machine.card_free * gpu.memory_bytes - CONTEXT_BYTES) / scale,
        "BFLOAT16": lambda gpu: int(gpu.bfloat16),
    }
    for name, value_of in settings.items():
        os.environ[f"STAND_IN_{name}"] = ",".join(str(value_of(gpu)) for gpu in machine.gpus)
    stand_in.install()

    def limit(fraction, index):  # only MPS counts what the driver takes
        driver_bytes = CONTEXT_BYTES if machine.is_mac else 0.0
        stand_in.rules.allowed_bytes = (fraction * machine.gpus[index].memory_bytes - driver_bytes) / scale

    torch.get_device_module(stand_in.KIND).set_per_process_memory_fraction = limit
    slowed = {
        PREFIX + card.name: replace(card, float32_tflops=card.float32_tflops / NARROWER) for card in machine.cards
    }
    _replace(cards, "find_card", lambda name, find=cards.find_card: slowed.get(name) or find(name))
    _replace(cards, "LAUNCH_S", cards.LAUNCH_S / NARROWER**2)


def _shrink_constants(scale):
    for constants, divisor in ((_SIZES, scale), (_MATRICES, NARROWER**2), (_LENGTHS, NARROWER)):
        for module, names in constants.items():
            for name in names:
                _replace(module, name, int(getattr(module, name) / divisor))


def _replace(module, name, value):
    """Also in the modules that have imported it by name. Those that do so later get the new value."""
    original = getattr(module, name)
    for other_name, other in [*sys.modules.items()]:
        if other_name.startswith("shoal.") and vars(other).get(name) is original:
            setattr(other, name, value)


def _compute_like_cuda():
    """Attention stores no scores, rows are not padded, and one kernel dequantises."""
    _replace(hardware, "stores_attention_scores", lambda kind: False)
    _replace(kernels, "rounded_rows", lambda device, count: count)
    _libraries.append(library := torch.library.Library("aten", "IMPL"))
    for key in ("PrivateUse1", "AutogradPrivateUse1"):
        library.impl("scaled_dot_product_attention", _fused_attention, key)
    _libraries.append(library := torch.library.Library("scale_model", "DEF"))
    library.define("dequantize(Tensor codes, Tensor scales, ScalarType dtype) -> Tensor")
    library.impl("dequantize", _dequantize, "CPU")
    library.impl("dequantize", partial(stand_in._kernel, torch.ops.scale_model.dequantize.default), "PrivateUse1")
    _replace(kernels, "dequantize_nf4", torch.ops.scale_model.dequantize)
    _replace(kernels, "has_bitsandbytes", gpu.is_gpu)


def _compile_like_cuda():
    """The compiler cannot trace the stand-in. Blocks are checked and called as compiled ones, with eager kernels."""
    _replace(kernels, "gains_from_compiling", gpu.is_gpu)
    _replace(kernels, "compiler_problem", lambda device: "")
    torch.compile = lambda forward, **options: lambda *args, **kwargs: (forward(*args, **kwargs)[0], True)


def _dequantize(codes, scales, dtype):
    return quantize.dequantize(codes, scales, _NF4_LEVELS, dtype)


def _fused_attention(query, key, value, mask=None, dropout=0.0, is_causal=False, *, scale=None, enable_gqa=False):
    if mask is not None and mask.dtype == torch.bool:
        mask = torch.zeros_like(mask, dtype=query.dtype).masked_fill(~mask, float("-inf"))
    kernel = _aten._scaled_dot_product_flash_attention_for_cpu
    return kernel(query, key, value, dropout, is_causal, attn_mask=mask, scale=scale)[0]


def _stream_like_cuda(pinned):
    """The stand-in has no generators of its own, so codecs go on drawing from the host's."""
    streams.install(pinned)
    without_generators = _device.has_streams
    _replace(gpu, "has_streams", lambda device: device.type == stand_in.KIND)
    _device.has_streams = without_generators


class _HostTensors(DispatchMode):
    supports_higher_order_operators = True

    def __init__(self, main, pinned):
        super().__init__()
        self._main = main
        self._pinned = pinned

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        if kwargs.get("pin_memory"):
            result = func(*args, **kwargs | {"pin_memory": False})
            storage = result.untyped_storage()
            self._pinned.resize(storage, 1 << max(0, storage.nbytes() - 1).bit_length())  # as torch rounds it
        else:
            result = func(*args, **kwargs)
        for tensor in result if isinstance(result, list | tuple) else [result]:
            if type(tensor) in (Tensor, nn.Parameter) and tensor.is_cpu and tensor.layout == torch.strided:
                self._main.add(tensor.untyped_storage())
        return result


def _exempt_mapped_shards(main):
    """A checkpoint that is read stays in its file, whose pages the system may evict."""
    read_shard = checkpoint.read_shard

    def mapped(*arguments):
        with _disable_current_modes():
            shard = read_shard(*arguments)
        for tensor in shard.tensors.values():
            main.resize(tensor.untyped_storage(), 0)
        return shard

    checkpoint.read_shard = mapped


def _count_host_tensors(main, pinned):
    """A dispatch mode belongs to a thread, so every thread gets one."""
    bootstrap = threading.Thread._bootstrap_inner

    def counted(thread):
        with _HostTensors(main, pinned):
            bootstrap(thread)

    threading.Thread._bootstrap_inner = counted
    _HostTensors(main, pinned).__enter__()


def _log_steps(log, ledgers):
    """Before the evaluation that may follow a step, since Ctrl-C drops that."""
    after_step = Training._after_step

    async def logged(training, done):
        if training.world.numeric:
            sizes = {name: [each.held_bytes, each.peak_bytes, each.limit_bytes] for name, each in ledgers.items()}
            _append(log, {"step": done, "index": stand_in.rules.card, **sizes})
        await after_step(training, done)

    Training._after_step = logged


def _refusal(log, kind, text):
    """Shoal recovers from some of these, so each is also logged."""
    _append(log, {"refused": text})
    return kind(text)


def _append(log, entry):
    with log.open("a") as file:
        file.write(json.dumps(entry) + "\n")
