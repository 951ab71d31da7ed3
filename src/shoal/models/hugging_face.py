"""Hugging Face models: randomly initialised from a configuration, or pretrained from a folder that
`shoal.hub.repositories` may have downloaded. Code in the folder is never run, and no kernels are downloaded.

    [model]
    factory = "shoal.models.hugging_face:causal"
    args = { kind = "llama", num_hidden_layers = 4, hidden_size = 128, num_attention_heads = 4 }

    [model]
    pretrained = "trained"

A custom factory may return any other transformers model: the losses read its `logits`.
"""

from __future__ import annotations

import os
import pickle
import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import nn

from shoal.devices.torch_private import is_fake, own_buffers
from shoal.errors import Notice, UserError
from shoal.hub import repositories
from shoal.hub.transformers_private import model_classes, model_from_config, reset_implementations
from shoal.models import heads, multimodal, short_convolution, trained, vocabulary, weight_files
from shoal.models.deferred import Deferred
from shoal.models.frozen import dequantized
from shoal.models.partial import MANIFEST
from shoal.tensors import placeholders
from shoal.utils.installation import install_command

MASK_AHEAD = 1
"""Number of ids that `masked` adds to the vocabulary: the mask token."""


def causal(kind: str = "gpt2", vocab: int = 256, sequence: int = 128, **config: Any) -> nn.Module:
    """A language model that predicts the next token; loss ``shoal.models.losses:next_token``.

    Args:
        kind: the architecture's ``model_type``: "gpt2", "llama", "qwen2", …
        vocab, sequence: vocabulary size and maximum sequence length.
        config: further keys of the architecture's configuration.

    Raises:
        UserError: transformers is not installed, or the architecture or a key is unknown.
    """
    return _build("AutoModelForCausalLM", kind, vocab, sequence, config)


def masked(kind: str = "bert", vocab: int = 256, sequence: int = 128, **config: Any) -> nn.Module:
    """A language model that fills in masked tokens; loss ``shoal.models.losses:masked_token``.

    The mask token is appended to the data's vocabulary. Arguments and errors are those of `causal`.
    """
    return _build("AutoModelForMaskedLM", kind, vocab + MASK_AHEAD, sequence, config)


def pretrained(
    folder: Path,
    vocab: int | None = None,
    sequence: int | None = None,
    fresh: Sequence[str] = (),
    as_saved: bool = False,
    skeleton: bool = False,
    task: str | None = None,
    labels: Sequence[str] | None = None,
    pad: int | None = None,
    **config: Any,
) -> nn.Module:
    """Load a model written by ``save_pretrained``, in float32.

    The model has the class of its `task`. Otherwise it has the class it was saved with, or is a causal language model
    if that class has no head.

    Args:
        folder: contains ``config.json`` and safetensors (one file or shards) or a ``pytorch_model.bin``.
        vocab: the data's vocabulary size. Smaller embeddings grow to it.
        sequence: the data's sequence length, checked against the model's limit.
        fresh: name patterns of parameters to initialise randomly.
        as_saved: keep the checkpoint's dtype.
        skeleton: use placeholders for the weights, whose files need not exist until they are read.
        task, labels, pad: see `shoal.models.heads`. A classifier gets a new head unless it was saved with `labels`.
        config: configuration keys to override.

    Raises:
        UserError: transformers is not installed, or the folder lacks a usable configuration or weights.
    """
    library = _library()
    where: dict[str, Any] = {"key": "model.pretrained", "value": str(folder)}
    if not (folder / "config.json").is_file():
        if (folder / repositories.ADAPTER_CONFIG).is_file():
            raise UserError("it holds an adapter, not a model", **where, hint="name it in model.adapt.initial")
        hint = "name a folder written by save_pretrained, or owner/name on the Hub"
        raise UserError("no folder with a config.json", **where, hint=hint)
    try:
        known = library.AutoConfig.from_pretrained(folder, local_files_only=True, trust_remote_code=False)
    except (OSError, ValueError, KeyError) as error:
        raise UserError(f"its config.json cannot be used: {_first_line(error)}", **where) from error
    _refuse_unknown(known, known.model_type, config)
    quantization = dequantized.take_settings(known, where)
    reset_implementations(known)  # the saved ones might be downloaded
    for name, value in {"use_cache": False, **config}.items():
        setattr(known, name, value)
    for _, part in multimodal.nested_configurations(known):
        if hasattr(part, "use_cache"):
            part.use_cache = known.use_cache
    _check_length(known.get_text_config(), sequence)
    keeps_head = labels is None or heads.set_labels(known, labels, pad)
    with _no_kernel_downloads(library):
        made = heads.class_for(library, known, task) or _class_of(library, known)
        if is_fake(empty := torch.empty(0)) or empty.is_meta:  # the caller needs only shapes
            return _with_vocabulary(from_config(made, known), vocab)
        indexed = repositories.has_weights(folder) or (folder / MANIFEST).is_file()
        if (indexed or not skeleton) and (sources := sources_in(folder)):
            sources = dequantized.dequantized(sources, quantization, known.dtype, where)
            sources = sources if keeps_head else heads.without_head(sources, made)
            load = partial(_with_placeholders, made, as_saved=as_saved, fresh=fresh, task=task, where=where)
            with quiet():  # its list of missing and unexpected tensors repeats Shoal's error, or is about a new head
                model = load(known, sources)
                if loaded := _sources_of_fresh(model, fresh):
                    model = load(known, {name: source for name, source in sources.items() if source not in loaded})
        else:
            model = _from_config_alone(made, known, folder)
    model = _with_vocabulary(model, vocab)
    short_convolution.install(model)
    model.name_or_path = model.config.name_or_path = str(folder)
    if model.can_generate() and (folder / "generation_config.json").is_file():
        with suppress(OSError, ValueError):  # training does not use it
            model.generation_config = library.GenerationConfig.from_pretrained(folder, local_files_only=True)
    if not skeleton:
        placeholders.materialize(model)
    return model


def reloaded(kind: Any, folder: Path) -> Any:
    """The model of the transformers class `kind` that is saved in `folder`, with placeholders for its weights.

    Raises:
        UserError: the tensors in `folder` are not those of its configuration.
    """
    with loading_locally():
        config = kind.config_class.from_pretrained(folder, local_files_only=True)
        reset_implementations(config)
        where = {"key": "--out", "value": str(folder)}
        return _with_placeholders(kind, config, sources_in(folder), as_saved=False, fresh=(), task=None, where=where)


@contextmanager
def loading_locally() -> Iterator[None]:
    """The context in which transformers loads a model without printing, and without downloading kernels."""
    with _no_kernel_downloads(_library()), quiet(), without_progress_bars():
        yield


def from_config(kind: Any, config: Any) -> nn.Module:
    """A randomly initialised model of the transformers class `kind`, in float32 and with nothing frozen."""
    model = model_from_config(kind, config)
    for parameter in model.parameters():
        parameter.requires_grad_(parameter.is_floating_point())
    short_convolution.install(model)
    return model


@contextmanager
def quiet() -> Iterator[None]:
    """Silence the log of transformers."""
    log = _library().utils.logging
    before = log.get_verbosity()
    log.set_verbosity_error()
    try:
        yield
    finally:
        log.set_verbosity(before)


@contextmanager
def without_progress_bars() -> Iterator[None]:
    bars = _library().utils.logging
    shown = bars.is_progress_bar_enabled()
    bars.disable_progress_bar()
    try:
        yield
    finally:
        if shown:
            bars.enable_progress_bar()


def sources_in(folder: Path) -> dict[str, weight_files.Source]:
    """The tensors in the weight files of `folder`, unread; empty if it has no such files.

    Raises:
        UserError: a file is missing or damaged.
    """
    try:
        return {name: s for file in repositories.weight_files(folder) for name, s in weight_files.index(file).items()}
    except (OSError, ValueError, RuntimeError, EOFError, AttributeError, pickle.UnpicklingError) as error:
        problem = f"its weights cannot be used: {_first_line(error)}"
        raise UserError(problem, key="model.pretrained", value=str(folder)) from error


def no_weights(folder: Path) -> UserError:
    """The error for a folder with only a configuration, which is enough for planning but not for training."""
    problem = f"its weights cannot be used: there is no {' or '.join(repositories.WEIGHT_FILES)}, whole or in shards"
    hint = "copy the weights into the folder, or train a new model with `shoal pretrain`"
    return UserError(problem, key="model.pretrained", value=str(folder), hint=hint)


@without_progress_bars()  # nothing is read yet
def _with_placeholders(
    made: Any,
    config: Any,
    sources: dict[str, weight_files.Source],
    *,
    as_saved: bool,
    fresh: Sequence[str],
    task: str | None,
    where: dict[str, Any],
) -> Any:
    """Run ``from_pretrained`` with a placeholder for each parameter in `sources`."""
    try:
        model, report = made.from_pretrained(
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
    mismatched = {name: (there, here) for name, there, here in report["mismatched_keys"]}
    fresh = [*fresh, *heads.replaced(model, task, report["unexpected_keys"])]
    trained.check(
        set(report["missing_keys"]) - {*mismatched}, report["unexpected_keys"], mismatched, **where, fresh=fresh
    )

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
        own_buffers(module).update(
            {name: b.node.read() for name, b in own_buffers(module).items() if isinstance(b, Deferred)}
        )
    return model


def _from_config_alone(made: Any, config: Any, folder: Path) -> Any:
    """The model for planning only: its placeholders cannot be read, and its buffers are zero."""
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
        model = model_from_config(made, config)
    placeholders.replace(model, placeholder)
    for module in model.modules():
        buffers = own_buffers(module)
        buffers.update({name: torch.zeros_like(b, device="cpu") for name, b in buffers.items() if b is not None})
    return model.eval()


@contextmanager
def _no_kernel_downloads(library: Any) -> Iterator[None]:
    """Importing some architectures, such as GPT-Neo, downloads and runs attention kernels to see whether they exist,
    even where ``USE_HUB_KERNELS`` forbids it."""
    checks, name = library.utils.import_utils, "is_flash_attn_kernel_fallback_available"
    if (usual := getattr(checks, name, None)) is None:
        yield
        return
    setattr(checks, name, lambda *args, **kwargs: False)
    try:
        yield
    finally:
        setattr(checks, name, usual)


def _class_of(library: Any, config: Any) -> Any:
    """The transformers class, with a head, of the model saved with `config`."""
    saved: Any = getattr(library, next(iter(config.architectures or ()), ""), None)
    named = isinstance(saved, type) and issubclass(saved, library.PreTrainedModel)
    own = named and saved.config_class is type(config)
    if own and saved.__name__.endswith("ForCausalLM"):
        return saved
    if own and type(config) in model_classes(library.AutoModel):
        headless = model_classes(library.AutoModel)[type(config)]
        if saved not in (headless if isinstance(headless, tuple) else (headless,)):
            return saved
    try:
        return model_classes(library.AutoModelForCausalLM)[type(config)]
    except KeyError:
        hint = "write a factory that returns the model"
        raise UserError(f"{config.model_type} has no language model", key="model.pretrained", hint=hint) from None


def _with_vocabulary(model: Any, vocab: int | None) -> Any:
    rows = getattr(model.config.get_text_config(), "vocab_size", None)
    if vocab is not None and rows is not None and vocab > rows:
        text = f"the tokenizer has {vocab} tokens and the model {rows}: its embeddings grow, and keep their rows"
        warnings.warn(text, Notice, stacklevel=2)
        vocabulary.grow(model, vocab)
    return model


def _sources_of_fresh(model: nn.Module, fresh: Sequence[str]) -> list[Any]:
    """The saved tensors that parameters named by `fresh` were loaded from. A tied one needs all its names listed."""
    named = [*model.named_parameters(remove_duplicate=False)]
    kept = {p for name, p in named if not trained.is_fresh(name, fresh)}
    if tied := [name for name, p in named if p in kept and trained.is_fresh(name, fresh)]:
        text = f"model.fresh: {tied[0]} keeps its values, because it is tied to a parameter that is not listed"
        warnings.warn(text, Notice, stacklevel=2)
    return [source for _, p in named if p not in kept for source in placeholders.sources(p)]


def _check_length(config: Any, sequence: int | None) -> None:
    """Raise `UserError` if the data's sequence length exceeds the model's."""
    longest = getattr(config, "max_position_embeddings", None)
    if sequence is not None and longest is not None and 0 < longest < sequence:
        problem = f"the pretrained model supports at most {longest} tokens"
        raise UserError(problem, key="data.sequence", value=sequence, hint=f"write {longest} or less")


def _refuse_unknown(plain: Any, kind: str, config: dict[str, Any]) -> None:
    known = {*plain.to_dict(), *plain.attribute_map, "num_labels"}
    for key in config:
        if key not in known:
            raise UserError(
                f"{kind} has no such key", key=f"model.args.{key}", hint=f"known: {', '.join(sorted(known))}"
            )


def _first_line(error: BaseException) -> str:
    return str(error).strip().partition("\n")[0]


def _library() -> Any:
    os.environ.setdefault("USE_HUB_KERNELS", "NO")  # some layers download kernels when built or first run
    try:
        import transformers as library
    except ImportError as error:
        hint = install_command("hf")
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
        model = getattr(library, auto).from_config(library.AutoConfig.for_model(kind, **made))
    short_convolution.install(model)
    return model
