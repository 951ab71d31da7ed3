"""Models of the Hugging Face library: from configurations alone, with weights that the seed draws, or trained ones from
a folder, which `shoal.utils.hub` may have downloaded. No code of a folder is run, and no kernel is downloaded.

    [model]
    factory = "shoal.models.hugging_face:causal"
    args = { kind = "llama", num_hidden_layers = 4, hidden_size = 128, num_attention_heads = 4 }

    [model]
    pretrained = "trained"

A module of one's own may return any other model of the library: losses read its `logits`.
"""

from __future__ import annotations

import os
import pickle
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch._subclasses.fake_tensor import FakeTensor

from shoal.errors import UserError
from shoal.models import trained, weight_files
from shoal.models.deferred import Deferred
from shoal.models.partial import MANIFEST
from shoal.utils import hub, placeholders

MASK_AHEAD = 1
"""Ids that `masked` adds to the vocabulary: the one that stands for a masked token."""


def causal(kind: str = "gpt2", vocab: int = 256, sequence: int = 128, **config: Any) -> nn.Module:
    """A language model that predicts the next token; loss ``shoal.models.losses:next_token``.

    Args:
        kind: the library's name of the architecture (``model_type``): "gpt2", "llama", "qwen2", …
        vocab, sequence: number of token ids, longest window.
        config: more keys of the architecture's configuration.

    Raises:
        UserError: the library is missing, or does not know the architecture or a key.
    """
    return _build("AutoModelForCausalLM", kind, vocab, sequence, config)


def masked(kind: str = "bert", vocab: int = 256, sequence: int = 128, **config: Any) -> nn.Module:
    """A language model that fills in masked tokens; loss ``shoal.models.losses:masked_token``.

    Its vocabulary has one id more than the data, the last, which stands for a masked token. Arguments and errors: as
    `causal`.
    """
    return _build("AutoModelForMaskedLM", kind, vocab + MASK_AHEAD, sequence, config)


def pretrained(
    folder: Path,
    vocab: int | None = None,
    sequence: int | None = None,
    fresh: Sequence[str] = (),
    as_saved: bool = False,
    skeleton: bool = False,
    **config: Any,
) -> nn.Module:
    """The model that ``save_pretrained`` has written, in float32.

    It is of the class that was saved, or a language model where that has no head.

    Args:
        folder: with ``config.json`` and safetensors, in one file or several, or a ``pytorch_model.bin``.
        vocab, sequence: of the data, which the model must be able to read.
        fresh: patterns of parameters that begin anew.
        as_saved: in the dtype of the folder's weights instead.
        skeleton: with placeholders for the folder's weights, which need not be there until they are read.
        config: keys of its configuration that are to be others.

    Raises:
        UserError: the library is missing, or the folder has no such model, or not its weights.
    """
    library = _library()
    where: dict[str, Any] = {"key": "model.pretrained", "value": str(folder)}
    if not (folder / "config.json").is_file():
        there = (folder / "adapter_config.json").is_file()
        problem = "it holds an adapter, not a model" if there else "no folder with a config.json"
        hint = (
            "write it with shoal export --merge"
            if there
            else "name one that save_pretrained has written, or owner/name on the Hub"
        )
        raise UserError(problem, **where, hint=hint)
    try:
        known = library.AutoConfig.from_pretrained(folder, local_files_only=True, trust_remote_code=False)
    except (OSError, ValueError, KeyError) as error:
        raise UserError(f"its config.json cannot be used: {_first_line(error)}", **where) from error
    _refuse_unknown(known, known.model_type, config)
    known._attn_implementation = known._experts_implementation = None  # the library's own, not one to be downloaded
    for name, value in {"use_cache": False, **config}.items():
        setattr(known, name, value)
    _check_room(known.get_text_config(), vocab, sequence)
    with _no_kernel_downloads(library):
        made = _class_of(library, known)
        if isinstance(torch.empty(0), FakeTensor):  # whoever looks at shapes alone
            return made._from_config(known, dtype=torch.float32).requires_grad_()
        indexed = hub.has_weights(folder) or (folder / MANIFEST).is_file()
        if (indexed or not skeleton) and (sources := sources_in(folder)):
            model = _with_placeholders(library, made, known, sources, as_saved=as_saved, fresh=fresh, where=where)
        else:
            model = _from_config_alone(made, known, folder)
    model.name_or_path = model.config.name_or_path = str(folder)
    if model.can_generate() and (folder / "generation_config.json").is_file():
        with suppress(OSError, ValueError):  # training does not use it
            model.generation_config = library.GenerationConfig.from_pretrained(folder, local_files_only=True)
    if not skeleton:
        placeholders.materialize(model)
    return model


def sources_in(folder: Path) -> dict[str, weight_files.Source]:
    """The tensors in the weight files of `folder`, unread; empty if it has no such files.

    Raises:
        UserError: a file is missing or damaged.
    """
    try:
        return {name: s for file in hub.weight_files(folder) for name, s in weight_files.index(file).items()}
    except (OSError, ValueError, RuntimeError, EOFError, AttributeError, pickle.UnpicklingError) as error:
        problem = f"its weights cannot be used: {_first_line(error)}"
        raise UserError(problem, key="model.pretrained", value=str(folder)) from error


def no_weights(folder: Path) -> UserError:
    """For a folder with a configuration alone, which is enough only to plan."""
    problem = f"its weights cannot be used: there is no {' or '.join(hub.WEIGHT_FILES)}, whole or in shards"
    return UserError(problem, key="model.pretrained", value=str(folder), hint="copy the weights into the folder")


def _with_placeholders(
    library: Any,
    made: Any,
    config: Any,
    sources: dict[str, weight_files.Source],
    *,
    as_saved: bool,
    fresh: Sequence[str],
    where: dict[str, Any],
) -> Any:
    """The model as ``from_pretrained`` makes it, with a placeholder for each parameter that `sources` has."""
    bars = library.utils.logging
    shown = bars.is_progress_bar_enabled()
    bars.disable_progress_bar()  # nothing is read yet
    try:
        model, said = made.from_pretrained(
            None,
            config=config,
            state_dict={name: Deferred.of(source) for name, source in sources.items()},
            dtype="auto" if as_saved else torch.float32,
            local_files_only=True,
            use_kernels=False,  # they would be downloaded, and run
            ignore_mismatched_sizes=True,
            output_loading_info=True,
        )
    except (OSError, ValueError, RuntimeError, ImportError) as error:
        raise UserError(f"its weights cannot be used: {_first_line(error)}", **where) from error
    finally:
        if shown:
            bars.enable_progress_bar()
    unlike = {name: (there, here) for name, there, here in said["mismatched_keys"]}
    trained.check(set(said["missing_keys"]) - {*unlike}, said["unexpected_keys"], unlike, **where, fresh=fresh)

    def placeholder(old: Any) -> nn.Parameter:
        if not isinstance(old, Deferred):
            return old
        new = placeholders.placeholder(old.shape, old.dtype, old.node.read, requires_grad=old.requires_grad)
        placeholders.note_sources(new, old.node.sources())
        if (stored := old.node.stored_dtype()) != old.dtype:
            placeholders.note_stored(new, stored, partial(old.node.read, stored))
        return new

    placeholders.replace(model, placeholder)
    for module in model.modules():
        module._buffers.update({name: b.node.read() for name, b in module._buffers.items() if isinstance(b, Deferred)})
    return model


def _from_config_alone(made: Any, config: Any, folder: Path) -> Any:
    """The same model for planning: its placeholders cannot be read, and its buffers are zero."""
    stored = config.dtype

    def read() -> torch.Tensor:
        raise no_weights(folder)

    def placeholder(old: nn.Parameter) -> nn.Parameter:
        trains = old.is_floating_point()  # ``from_pretrained`` also unfreezes what the constructor has frozen
        new = placeholders.placeholder(old.shape, old.dtype, read, requires_grad=trains)
        if trains and stored in (torch.bfloat16, torch.float16):
            placeholders.note_stored(new, stored, read)
        return new

    with torch.device("meta"):
        model = made._from_config(config, dtype=torch.float32)
    placeholders.replace(model, placeholder)
    for module in model.modules():
        buffers = module._buffers
        buffers.update({name: torch.zeros_like(b, device="cpu") for name, b in buffers.items() if b is not None})
    return model.eval()


@contextmanager
def _no_kernel_downloads(library: Any) -> Iterator[None]:
    """Importing some architectures, such as GPT-Neo, downloads and runs attention kernels to see whether they exist,
    even where ``USE_HUB_KERNELS`` forbids it."""
    checks, name = library.utils.import_utils, "is_flash_attn_kernel_fallback_available"
    usual = getattr(checks, name, None)
    setattr(checks, name, lambda *args, **kwargs: False)
    try:
        yield
    finally:
        setattr(checks, name, usual)


def _class_of(library: Any, config: Any) -> Any:
    """The library's class of the model that was saved with `config`, with a head."""
    saved: Any = getattr(library, next(iter(config.architectures or ()), ""), None)
    named = isinstance(saved, type) and issubclass(saved, library.PreTrainedModel)
    if named and saved.config_class is type(config) and type(config) in library.AutoModel._model_mapping:
        headless = library.AutoModel._model_mapping[type(config)]
        if saved not in (headless if isinstance(headless, tuple) else (headless,)):
            return saved
    try:
        return library.AutoModelForCausalLM._model_mapping[type(config)]
    except KeyError:
        hint = "write a factory of your own that returns the model"
        raise UserError(f"{config.model_type} has no language model", key="model.pretrained", hint=hint) from None


def _check_room(config: Any, vocab: int | None, sequence: int | None) -> None:
    """Can the model read the data?"""
    ids, longest = getattr(config, "vocab_size", None), getattr(config, "max_position_embeddings", None)
    if vocab is not None and ids is not None and vocab > ids:
        problem = f"it has {vocab} tokens, and the pretrained model knows {ids}"
        raise UserError(problem, key="data.tokenizer", hint="leave it out, to use the model's own")
    if sequence is not None and longest is not None and sequence > longest:
        problem = f"the pretrained model reads {longest} tokens at once"
        raise UserError(problem, key="data.sequence", value=sequence, hint=f"write {longest} or less")


def _refuse_unknown(plain: Any, kind: str, config: dict[str, Any]) -> None:
    known = {*plain.to_dict(), *plain.attribute_map}
    for key in config:
        if key not in known:
            raise UserError(
                f"{kind} has no such key", key=f"model.args.{key}", hint=f"known: {', '.join(sorted(known))}"
            )


def _first_line(error: BaseException) -> str:
    return str(error).strip().partition("\n")[0]


def _library() -> Any:
    os.environ.setdefault("USE_HUB_KERNELS", "NO")  # some layers fetch theirs when they are built or first run
    try:
        import transformers as library
    except ImportError as error:
        hint = "pip install 'shoal[hf]'"
        raise UserError("Hugging Face models need transformers", key="model.factory", hint=hint) from error
    return library


def _build(auto: str, kind: str, vocab: int, sequence: int, config: dict[str, Any]) -> nn.Module:
    library = _library()
    try:
        plain = library.AutoConfig.for_model(kind)
    except ValueError:
        hint = 'write the library\'s model_type, such as "gpt2", "llama" or "bert"'
        raise UserError("no such architecture", key="model.args.kind", value=kind, hint=hint) from None
    _refuse_unknown(plain, kind, config)
    known = {*plain.to_dict(), *plain.attribute_map}
    longest = {key: sequence for key in ("max_position_embeddings", "n_positions") if key in known}
    no_text_ends = dict.fromkeys(("bos_token_id", "eos_token_id", "pad_token_id"))  # they need not be in our vocabulary
    made = {**longest, **no_text_ends, "use_cache": False, **config, "vocab_size": vocab}
    with _no_kernel_downloads(library):
        return getattr(library, auto).from_config(library.AutoConfig.for_model(kind, **made))
