"""A miniature of a Hugging Face architecture: its real configuration with few heads, experts, tokens and layers.

Only counts and widths shrink. What lies inside a head (its width, rotary sections, state sizes) stays, so the rules
need no knowledge of single architectures. Of the layers it keeps the shortest prefix that has every kind of module.
"""

from __future__ import annotations

import copy
import itertools
import math
import re
from collections.abc import Callable, Hashable, Iterator
from contextlib import suppress
from typing import Any

import torch
from torch import nn

TOKENS = 256
"""Ids below this are ordinary tokens; larger special ids move to the rest of `VOCAB`."""
VOCAB = TOKENS + 32
WINDOW = 8
"""The length of local attention windows and of the chunks of recurrent layers."""
MOST_PARAMETERS = 40_000_000
_HEADS, _EXPERTS, _WIDTH, _FEED_FORWARD, _POSITIONS = 2, 4, 128, 48, 128
_CHANNELS = 16
"""Convolutions keep a multiple of this many channels, because bottlenecks and groups divide them."""
_RESERVED_POSITIONS = 2
"""Some tables of positions, such as RoBERTa's, leave their first rows unused."""

_SHORT_DEPTHS = (3, 6, 10)
_HIDDEN = ("hidden_size", "d_model", "n_embd", "emb_dim", "embed_dim")
_QUERY_HEADS = ("num_attention_heads", "n_head", "n_heads", "decoder_attention_heads", "attention_heads", "num_heads")
_DEPTH = re.compile(
    r"(conf_)?num_(hidden_|encoder_|decoder_)?layers|n_layers?|(en|de)coder_layers|depth|num_(blocks|layers_per_stack)"
)
_RULES = {
    "random": r".*(dropout|pdrop|layerdrop|drop_path|jitter).*",
    "token": r".*token_(id|index)",
    "vocabulary": r".*vocab(_size.*)?|vocab_offset",
    "proportional": r"mamba_(n_heads|num_heads|headdim|d_ssm)",
    "channels": r"hidden_sizes",
    "fixed": r"n_mamba_heads|mamba_d_head|index(er)?_n_heads",
    "state_groups": r"(mamba_)?n_?groups",
    "key_heads": r".*(key_value|kv|key)_(n_)?heads|num_query_groups",
    "heads": r"n_head|.*_heads(_per_layer)?",
    "few": r".*experts_per_tok(en)?|moe_(top_?)?k|(top_k|num_selected)_experts|(n|num|o)_(expert_)?groups?|depths",
    "expert_groups": r"topk_group",
    "experts": r"(moe_)?(num|n)_(local_|routed_)?experts|zero_expert_num",
    "feed_forward": r".*(intermediate_size.*|ffn_dim|ffn_hidden_size|_lora_rank)|d_ff|dff|dim_ff|[dn]_inner|mlp_dim",
    "positions": r"max_position_embeddings|n_positions|n_ctx|max_seq_len|max_target_positions",
    "window": r"sliding_window(_size)?|(attention_)?window_size|attention_chunk_size|local_attention|index_topk",
    "chunk": r"(mamba_)?chunk_size",
}
"""The role of a configuration key; the first pattern that matches its name decides."""

Build = Callable[[Any], nn.Module]
"""Makes the model of a configuration."""


class NoMiniature(Exception):
    """The architecture cannot be built in miniature; the message says why."""


def configuration(real: Any, build: Build, *, sequence: int, longest: int = 0) -> Any:
    """The miniature's configuration, without dropout. Nothing is allocated.

    Args:
        sequence: the job's sequence length. Attention windows that it does not exceed keep their length.
        longest: the length of the longest input that the miniature must take, even if the real model would not.

    Raises:
        NoMiniature: the library refuses the smaller sizes, or they are still large.
    """
    settings = real.to_dict()
    narrow = _narrowed(settings, _widths(settings), sequence, longest, itertools.count(TOKENS))
    try:
        config, model = _on_meta(real, narrow, build)
    except Exception as error:
        raise NoMiniature(describe(error)) from error
    traits = _layer_traits(model)
    needed = max([2, *traits.values()])
    fewer = [depth for depth in _SHORT_DEPTHS if 2 * depth < needed]  # if it is only the last layers that differ
    for depth in (*fewer, needed, needed + 1, 3 * needed):
        with suppress(Exception):  # then it keeps all layers
            shallow, smaller = _on_meta(real, _truncated(narrow, depth), build)
            if _layer_traits(smaller).keys() >= traits.keys():
                config, model = shallow, smaller
                break
    if (count := sum(p.numel() for p in model.parameters())) > MOST_PARAMETERS:
        raise NoMiniature(f"it would still have {count:,} parameters")
    return config


def randomise(model: nn.Module) -> None:
    """Add noise to all parameters, so that no path is hidden behind one that starts at zero."""
    with torch.no_grad():
        for parameter in model.parameters():
            if parameter.is_floating_point():
                inputs = max(parameter.shape[1:], default=1)
                parameter.add_(torch.rand_like(parameter).sub_(0.5), alpha=min(0.3, inputs**-0.5))


def describe(error: BaseException) -> str:
    """An exception in one line."""
    return f"{type(error).__name__}: {' '.join(str(error).split())[:160]}"


def _on_meta(real: Any, settings: dict[str, Any], build: Build) -> tuple[Any, nn.Module]:
    config = type(real).from_dict(copy.deepcopy(settings))
    with torch.device("meta"):
        return config, build(copy.deepcopy(config))


def _first(settings: dict[str, Any], names: tuple[str, ...]) -> int | None:
    return next((settings[name] for name in names if type(settings.get(name)) is int), None)


def _has_state_heads(settings: dict[str, Any]) -> bool:
    """Whether ``num_heads`` counts the heads of a state-space layer, which shrink with the model's width."""
    return "state_size" in settings and "num_heads" in settings


def _widths(settings: dict[str, Any]) -> dict[int, int]:
    """The hidden size of the model and of each of its parts → the miniature's, which has heads of the same width."""
    found: dict[int, int] = {}
    for part in settings.values():
        found |= _widths(part) if isinstance(part, dict) else {}
    hidden, heads = _first(settings, _HIDDEN), _first(settings, _QUERY_HEADS)
    if hidden is not None:
        divided = heads and hidden % heads == 0 and not _has_state_heads(settings)
        divided = divided and settings.get("head_dim") in (None, hidden // (heads or 1))
        found[hidden] = hidden // heads * min(heads, _HEADS) if heads and divided else min(hidden, _WIDTH)
    return found


def _narrowed(
    settings: dict[str, Any], widths: dict[int, int], sequence: int, longest: int, ids: Iterator[int]
) -> dict[str, Any]:
    hidden, heads = _first(settings, _HIDDEN), _first(settings, _QUERY_HEADS)
    share = widths[hidden] / hidden if hidden else 1 / 16

    def shrunk(name: str, role: str | None, value: Any) -> Any:
        if isinstance(value, dict):
            return value if name.startswith("rope") else _narrowed(value, widths, sequence, longest, ids)
        if isinstance(value, list | tuple):
            return [shrunk(name, role, item) for item in value] if role else value
        if role == "random" and isinstance(value, float):
            return 0.0
        if type(value) is not int or value <= 0:
            return value
        sizes = {
            "vocabulary": VOCAB,
            "proportional": max(1, round(value * share)),
            "channels": _CHANNELS * math.ceil(value * share / _CHANNELS),
            "fixed": value,
            "state_groups": 1,
            "key_heads": _HEADS if heads is not None and value >= heads else 1,
            "heads": _HEADS,
            "few": 2,
            "expert_groups": 1,
            "experts": _EXPERTS,
            "feed_forward": round(value * share) if "state_size" in settings else _FEED_FORWARD,
            "positions": value if settings.get("rope_parameters") else _POSITIONS,
            "window": WINDOW if value < sequence else value,
            "chunk": WINDOW,
        }
        if role == "token":
            return value if value < TOKENS else min(next(ids), VOCAB - 1)
        if role == "positions":
            return max(min(value, sizes[role]), longest + _RESERVED_POSITIONS)
        if role in sizes:
            return min(value, sizes[role])
        if re.search("size|dim|width|embd|d_model", name) and not re.search("head_?(dim|size)", name):
            return next((new * k for old, new in widths.items() for k in (1, 2) if value == old * k), value)
        return value

    def role_of(name: str) -> str | None:
        if name == "num_heads" and _has_state_heads(settings):
            return "proportional"
        return next((role for role, pattern in _RULES.items() if re.fullmatch(pattern, name)), None)

    return {name: shrunk(str(name), role_of(str(name)), value) for name, value in settings.items()}


def _truncated(settings: dict[str, Any], depth: int) -> dict[str, Any]:
    """`settings` with at most `depth` layers in each stack, and with the values of only those layers."""
    depths = {value for name, value in settings.items() if type(value) is int and _DEPTH.fullmatch(str(name))}

    def kept(name: str, value: Any) -> Any:
        if name == "per_layer_config" and isinstance(value, dict):
            return {layer: its for layer, its in value.items() if int(layer) < depth}
        if isinstance(value, dict):
            return _truncated(value, depth)
        if isinstance(value, list) and len(value) in depths:
            return value[:depth]
        if isinstance(value, list) and re.search("_(layers|layer_ids|idxs|indexes|indices)$", name):
            return [layer for layer in value if not isinstance(layer, int) or layer < depth]
        if name == "num_kv_shared_layers" and value:
            return min(value, depth // 2)
        return min(value, depth) if type(value) is int and _DEPTH.fullmatch(name) else value

    return {name: kept(str(name), value) for name, value in settings.items()}


def _layer_traits(model: nn.Module) -> dict[Hashable, int]:
    """Each class, switch and shape in the model's lists of layers → the depth at which it first occurs."""
    found: dict[Hashable, int] = {}
    if not isinstance(model, nn.ModuleList):
        return {trait: depth for child in model.children() for trait, depth in _layer_traits(child).items()}
    for depth, layer in enumerate(model, start=1):
        for module in layer.modules():
            switches = [(name, value) for name, value in vars(module).items() if isinstance(value, bool | str | None)]
            for trait in (*switches, *(p.shape for p in module.parameters(recurse=False))):
                found.setdefault((type(module), trait), depth)
    return found
