"""Writes the weights and settings of a Llama-like model or an LFM2 as GGUF, with one tensor in memory at a time."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import gguf
import numpy as np
import torch
from torch import Tensor
from transformers import AutoConfig
from transformers.modeling_rope_utils import ROPE_INIT_FUNCTIONS

from shoal.models import hugging_face, short_convolution, weight_files
from shoal.models.gguf.vocabulary import Unsupported, add_vocabulary
from shoal.utils.files import writing

ARCHITECTURES = {
    "Lfm2ForCausalLM": gguf.MODEL_ARCH.LFM2,
    "LlamaForCausalLM": gguf.MODEL_ARCH.LLAMA,
    "MistralForCausalLM": gguf.MODEL_ARCH.LLAMA,
    "Qwen2ForCausalLM": gguf.MODEL_ARCH.QWEN2,
    "Qwen3ForCausalLM": gguf.MODEL_ARCH.QWEN3,
}
_TYPES = {
    torch.bfloat16: (gguf.GGMLQuantizationType.BF16, gguf.LlamaFileType.MOSTLY_BF16),
    torch.float16: (gguf.GGMLQuantizationType.F16, gguf.LlamaFileType.MOSTLY_F16),
    torch.float32: (gguf.GGMLQuantizationType.F32, gguf.LlamaFileType.ALL_F32),
}


@dataclass(frozen=True, slots=True)
class _Entry:
    name: str
    shape: Sequence[int]
    dtype: torch.dtype
    read: Callable[[], Tensor]


def convert(folder: Path, file: Path, tokenizer: Any, *, ends: Sequence[int], name: str) -> None:
    """Write the model in `folder` to `file`, atomically. Matrices keep their dtype.

    Args:
        ends: the ids that end an answer.

    Raises:
        Unsupported: llama.cpp would not compute what the model does.
    """
    config = AutoConfig.from_pretrained(folder, local_files_only=True)
    if (architecture := ARCHITECTURES.get(config.architectures[0])) is None:
        raise Unsupported(config.architectures[0])
    _check(config, architecture)
    entries = [*_weights(folder, config, architecture), *_rotary_factors(config)]
    with writing(file, durable=True) as aside:
        writer = gguf.GGUFWriter(aside, gguf.MODEL_ARCH_NAMES[architecture])
        writer.add_name(name)
        writer.add_file_type(_TYPES[next(entry.dtype for entry in entries if entry.name.startswith("token_embd."))][1])
        _add_settings(writer, config)
        writer.add_feed_forward_length(next(entry.shape[0] for entry in entries if ".ffn_up." in entry.name))
        add_vocabulary(writer, tokenizer, config.vocab_size, ends)
        for entry in entries:
            nbytes, kind = weight_files.nbytes([entry]), _TYPES[entry.dtype][0]
            writer.add_tensor_info(entry.name, tuple(entry.shape), np.dtype(np.float32), nbytes, raw_dtype=kind)
        with closing(writer):
            writer.write_header_to_file()
            writer.write_kv_data_to_file()
            writer.write_ti_data_to_file()
            for entry in entries:
                writer.write_tensor_data(entry.read().contiguous().view(torch.uint8).numpy())


def _check(config: Any, architecture: gguf.MODEL_ARCH) -> None:
    rope, llama = config.rope_parameters, architecture == gguf.MODEL_ARCH.LLAMA
    if rope["rope_type"] not in (("default", "linear", "llama3") if llama else ("default",)):
        raise Unsupported(f"{config.model_type} with rope_type = {rope['rope_type']!r}")
    usual = {"hidden_act": "silu", "use_sliding_window": False, "conv_bias": False} | (
        {} if llama else {"attention_bias": False}
    )
    for key, value in usual.items():
        if getattr(config, key, value) != value:
            raise Unsupported(f"{config.model_type} with {key} = {getattr(config, key)!r}")


def _head_width(config: Any) -> int:
    return getattr(config, "head_dim", None) or config.hidden_size // config.num_attention_heads


def _add_settings(writer: gguf.GGUFWriter, config: Any) -> None:
    window = getattr(config, "sliding_window", None) or config.max_position_embeddings
    writer.add_context_length(min(window, config.max_position_embeddings))  # llama.cpp's Llama has no sliding window
    writer.add_vocab_size(config.vocab_size)
    writer.add_block_count(config.num_hidden_layers)
    writer.add_embedding_length(config.hidden_size)
    writer.add_head_count(config.num_attention_heads)
    for add in (writer.add_key_length, writer.add_value_length, writer.add_rope_dimension_count):
        add(_head_width(config))
    writer.add_rope_freq_base(float(config.rope_parameters["rope_theta"]))
    heads = config.num_key_value_heads
    if config.model_type == "lfm2":
        convolutions = short_convolution.kernel_sizes(config)
        writer.add_head_count_kv([0 if layer in convolutions else heads for layer in range(config.num_hidden_layers)])
        writer.add_shortconv_l_cache(config.conv_L_cache)
        writer.add_layer_norm_rms_eps(config.norm_eps)
    else:
        writer.add_head_count_kv(heads)
        writer.add_layer_norm_rms_eps(config.rms_norm_eps)


def _weights(folder: Path, config: Any, architecture: gguf.MODEL_ARCH) -> list[_Entry]:
    names, entries = gguf.get_tensor_name_map(architecture, config.num_hidden_layers), list[_Entry]()
    for name, source in hugging_face.sources_in(folder).items():
        if (theirs := names.get_name(name, try_suffixes=(".weight", ".bias"))) is None:
            raise Unsupported(f"a model with the tensor {name}")
        dtype = source.dtype if len(source.shape) == 2 and source.dtype in _TYPES else torch.float32
        read = partial(weight_files.read, source, dtype)
        if architecture == gguf.MODEL_ARCH.LLAMA and name.split(".")[-2] in ("q_proj", "k_proj"):
            read = partial(_paired, read, _head_width(config))
        shape = source.shape[::2] if len(source.shape) == 3 else source.shape  # a convolution has one channel per group
        entries.append(_Entry(theirs, shape, dtype, read))
    return entries


def _paired(read: Callable[[], Tensor], width: int) -> Tensor:
    """transformers rotates channel i of a head with channel i + width / 2, llama.cpp's Llama with its neighbour."""
    return read().unflatten(0, (-1, 2, width // 2)).transpose(1, 2).flatten(0, 2)


def _rotary_factors(config: Any) -> list[_Entry]:
    """The factors by which a scaled rotary embedding divides each frequency."""
    rope, width = config.rope_parameters, _head_width(config)
    if rope["rope_type"] == "default":
        return []
    scaled, _ = ROPE_INIT_FUNCTIONS[rope["rope_type"]](config)
    factors = float(rope["rope_theta"]) ** -(torch.arange(0, width, 2) / width) / scaled
    return [_Entry("rope_freqs.weight", factors.shape, torch.float32, factors.float)]
