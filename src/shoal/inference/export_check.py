"""Checks an export: loads it with the code of its card, and compares its loss with the trained model's.

The two models are loaded one after the other, and held as ``shoal evaluate`` holds a model. Both compute in float32,
so they differ only by what was written.
"""

from __future__ import annotations

import gc
import math
import re
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import cached_property
from typing import Any

import torch
from torch import Tensor, nn

from shoal.core import assembly, inputs, loading
from shoal.core.state.checkpoint import Found
from shoal.core.tasks import load_task
from shoal.core.world import Peer
from shoal.data.packing import Packed
from shoal.devices import heap, kernels
from shoal.devices.gpu import gpu_of, in_turn, is_gpu, is_out_of_memory, release_cache
from shoal.errors import Notice, UserError
from shoal.export import comparison, export, export_files
from shoal.export.comparison import Check, Mismatch
from shoal.export.writing import Draft, saved_part
from shoal.inference.answer_weights import USABLE, Placement, TooLarge, Use, Weights, choose_placement
from shoal.job import Job, published
from shoal.models import hugging_face, lean, short_convolution, vocabulary, weight_files
from shoal.models.build import Loss
from shoal.models.frozen import dequantized
from shoal.models.frozen.compact import HALVES, compact
from shoal.models.lean import head
from shoal.models.losses import ReferenceLoss
from shoal.models.miniature import describe
from shoal.tensors import placeholders
from shoal.tensors.storage import mark_base_weight
from shoal.utils import cgroups, progress

SAMPLES = 8
POSITIONS = 2048
"""No further sample is taken once they have so many."""
CPU_FLOPS = 2e13
"""The most that a CPU computes for one model, which takes minutes."""
NEGLIGIBLE_LOSS = 0.01
TOLERANCE = 0.05
"""Beyond `NEGLIGIBLE_LOSS`, the losses may differ by this share of the trained one, and of what training has gained."""
ASSUMED_GAIN = 0.2
"""The share of the loss that stands for that gain in a run without evaluations."""
MOST_LOST = 0.25
"""Without losses, rounding may remove this share of the update."""
_NAMED_KERNEL = re.compile(r'_implementation\w*":\s*(?!null|"(eager|sdpa|grouped_mm|batched_mm)")\S')

Batch = tuple[Tensor, ...]


class _NoLosses(Exception):
    """The losses cannot be compared on this machine; the message says why."""


class Checker:
    """Checks the exports of one checkpoint.

    Args:
        held_out_losses: the run's, by step.
    """

    def __init__(self, job: Job, checkpoint: Found, peer: Peer | None, held_out_losses: Mapping[int, float]) -> None:
        self._job = job
        self._task = load_task(job)
        self._checkpoint = checkpoint
        self._peer = peer
        self._gain = held_out_losses.get(0, math.nan) - held_out_losses.get(checkpoint.step, math.nan)
        self._trained_loss: float | None = None
        self._references = list[Tensor]()
        """For each batch of a `ReferenceLoss`: a merged model cannot switch its adapter off."""

    def __call__(self, draft: Draft) -> Check | None:
        """None if it cannot be checked, as when another library than transformers has saved it."""
        if draft.dtype is None and not (draft.card.is_plain or draft.card.is_adapter):
            return None
        try:
            with progress.activity("checking the export"), _quietly():
                return self._check(draft)
        except Mismatch as error:
            return Check(fault=str(error))
        except UserError as error:
            return Check(fault=f"it cannot be loaded: {error.problem}")
        except Exception as error:  # the model may be the user's, and its export is no worse for that
            warnings.warn(f"the export could not be checked: {describe(error)}", Notice, stacklevel=2)
            return None

    def _check(self, draft: Draft) -> Check:
        try:
            trained, exported = self._losses(draft)
        except _NoLosses as obstacle:
            lost = comparison.compare_tensors(draft)
            rounding = f"it loses {lost:.0%} of the change in its weights" if lost > MOST_LOST else ""
            return Check(obstacle=str(obstacle), rounding=rounding)
        check = Check(trained_loss=trained, exported_loss=exported, samples=len(self._batches))
        if not draft.card.is_adapter:
            comparison.compare_keys(draft)  # text does not pass through all of them
        excess = exported - trained if draft.is_rounded else abs(exported - trained)  # rounding may happen to help
        if excess <= self._tolerance(trained):
            return check
        difference = f"its loss is {exported:.4f}, and the trained model's {trained:.4f}"
        if not draft.is_rounded:
            return replace(check, fault=difference)
        if math.isfinite(exported):
            comparison.compare_tensors(draft)  # for other causes than rounding
        return replace(check, rounding=difference)

    def _tolerance(self, loss: float) -> float:
        gain = ASSUMED_GAIN * abs(loss) if math.isnan(self._gain) else abs(self._gain)
        return max(NEGLIGIBLE_LOSS, TOLERANCE * min(abs(loss), gain))

    def _losses(self, draft: Draft) -> tuple[float, float]:
        """Those of the trained model and of its export.

        Raises:
            _NoLosses, Mismatch: they cannot be computed here, or the card's code fails.
        """
        if obstacle := self._obstacle(draft):
            raise _NoLosses(obstacle)
        try:
            return self._measure_trained(draft), self._measure_export(draft)
        except Exception as error:
            if isinstance(error, TooLarge | MemoryError) or _lacks_memory(error):
                raise _NoLosses("the model does not fit on this machine") from None
            raise

    def _obstacle(self, draft: Draft) -> str:
        job = draft.job
        is_adapter = draft.card.is_adapter
        if draft.card.is_plain:
            return "the plain layout has no code that builds the model"
        if draft.card.code is None or not (is_adapter or saved_part(draft.model) is draft.model):
            return "only the job's factory builds this model"
        if self._task.makes_batches:
            return "the task makes its samples during training"
        if job.model.adapt.name != "none" and self._job.model.adapt.frozen not in ("published", "float32"):
            return f"the run has held the base model in {self._job.model.adapt.frozen}"
        if job.model.adapt.name != "none" and assembly.has_placeholders(job) and not assembly.has_weights(job):
            return "the whole base model is not on this machine"
        if is_adapter and dequantized.settings_in(published.configuration(job)):
            return "transformers needs other libraries for the quantised base model"
        config = (published.model_folder(job) if is_adapter else draft.folder) / export_files.CONFIG
        if _NAMED_KERNEL.search(config.read_text(encoding="utf-8")):
            return "its configuration names kernels, which might be downloaded"
        return "" if self._batches else "the run's samples are not on this machine"

    @cached_property
    def _batches(self) -> Sequence[Batch]:
        """A few samples, held out if possible, each without padding. Empty if this machine has none."""
        job = self._job
        if job.inputs is not None and (copy := job.inputs / inputs.TOKENS).is_file():
            job = inputs.with_token_file(job, str(copy))  # nothing is downloaded or tokenised again
        batches = list[Batch]()
        try:
            corpus = loading.load_corpus(job)
            dataset = corpus.held_out if len(corpus.held_out) else corpus.train
            for sample in range(min(SAMPLES, len(dataset))):
                if _positions(batches) < POSITIONS:
                    batches.append(_unpadded(dataset, sample))
        except UserError, OSError:
            return []
        return batches

    def _measure_trained(self, draft: Draft) -> float:
        peers = export.peers_of(self._job, self._checkpoint, self._peer)
        job = self._job.with_values({"model.revision": draft.job.model.revision})
        placement, model = _placed(job, lambda job: export.trained(job, self._checkpoint, peers).model)
        count = sum(parameter.numel() for parameter in model.parameters())
        held = weight_files.nbytes(model.parameters())
        nbytes = held if draft.dtype is None else count * draft.dtype.itemsize  # an adapter's base may be in float32
        if nbytes > held:
            raise _NoLosses("the export takes more memory than the trained model")
        if nbytes > USABLE * min(cgroups.memory_bytes(), heap.usable_bytes()):
            raise _NoLosses("transformers loads it into main memory, which is too small")
        if placement.layout is None and 2 * count * _positions(self._batches) > CPU_FLOPS:
            raise _NoLosses("that would take long on a CPU")
        if self._trained_loss is None:
            try:
                self._trained_loss = self._mean_loss(placement, model)
            except Exception as error:  # the loss may be the user's, and need the workers
                if _lacks_memory(error):
                    raise
                raise _NoLosses(f"the trained model does not run here ({describe(error)})") from None
        if not math.isfinite(self._trained_loss):
            raise _NoLosses("the trained model has no finite loss on these samples")
        return self._trained_loss

    def _measure_export(self, draft: Draft) -> float:
        try:
            model = _loaded(draft, has_lean_head=self._job.model.has_lean_kernels)
            placement, _ = _placed(draft.job, lambda _: model)
            return self._mean_loss(placement, model)
        except Mismatch, TooLarge, MemoryError:
            raise
        except Exception as error:
            if _lacks_memory(error):
                raise
            raise Mismatch(f"the code in its card fails with {describe(error)}") from None

    def _mean_loss(self, placement: Placement, model: nn.Module) -> float:
        """Load `model`, and release its memory at the end."""
        device = placement.device
        dtype = loading.DTYPES[self._job.run.precision]
        total = 0.0
        count = 0.0
        with _released(model, device), in_turn(device), torch.no_grad():
            if (gpu := gpu_of(device)) is not None:
                gpu.select()
            weights = Weights(placement)
            weights.load(model)
            for index, tensors in enumerate(self._batches):
                batch = tuple(each.to(device, dtype if each.is_floating_point() else each.dtype) for each in tensors)
                summed, targets = self._loss(weights, model, batch, index)
                total += float(summed)
                count += float(targets)
            del weights  # it may hold a window on the GPU
        return total / count if count else math.nan

    def _loss(self, weights: Weights, model: nn.Module, batch: Batch, index: int) -> tuple[Tensor, Any]:
        loss = self._task_loss
        if not isinstance(loss, ReferenceLoss):
            with weights.present(model):
                return loss(model, batch)
        if index == len(self._references):
            with weights.present(model):
                self._references.append(loss.reference(model, batch).cpu())
        with weights.present(model):
            return loss.against(model, batch, self._references[index].to(batch[0].device))

    @cached_property
    def _task_loss(self) -> Loss:
        return self._task.loss()


def _placed(job: Job, build: Callable[[Job], nn.Module]) -> tuple[Placement, nn.Module]:
    placement, model = choose_placement(job, build, Use.EVALUATION)
    return replace(placement, in_float16=False), model


def _loaded(draft: Draft, *, has_lean_head: bool) -> nn.Module:
    """The model that the card's code makes. Its 16-bit weights stay so, and are widened only while they are used."""
    assert draft.card.code is not None
    base = None if draft.job.model.pretrained is None else published.model_folder(draft.job)
    with warnings.catch_warnings(record=True) as caught, kernels.peft_without_bitsandbytes():
        warnings.simplefilter("always")
        with hugging_face.loading_locally():
            model = draft.card.code.run(draft.folder, base)
    if missing := [str(each.message) for each in caught if "missing adapter keys" in str(each.message)]:
        raise Mismatch(f"peft does not find all of its tensors: {missing[0][:200]}")
    model.requires_grad_(False)
    configs: list[Any] = [getattr(module, "config", None) for module in model.modules()]
    for config in configs:
        if getattr(config, "use_cache", False):
            config.use_cache = False  # a cache would let the records of a packed sample see each other
    if any(parameter.dtype in HALVES for parameter in model.parameters()):
        for name, parameter in model.named_parameters():
            if "lora_" not in name:
                mark_base_weight(parameter)
        vocabulary.avoid_copies(model)
        model = compact(model, "published")
    short_convolution.install(model)  # or the records of a packed sample would see each other
    lean.apply(model, fused=False)
    if has_lean_head:
        head.install(model, 1.0)  # the logits of a long sample would take gigabytes
    return model


def _unpadded(dataset: Any, sample: int) -> Batch:
    if isinstance(dataset, Packed):
        return dataset.joined_batch([sample], 0)
    return getattr(dataset, "tight_batch", dataset.batch)([sample])


def _positions(batches: Sequence[Batch]) -> int:
    """The tokens among the inputs. An image counts as one."""
    return sum(1 if batch[0].is_floating_point() else batch[0].numel() for batch in batches)


def _lacks_memory(error: Exception) -> bool:
    return is_out_of_memory(error) or "allocate memory" in str(error)


@contextmanager
def _released(model: nn.Module, device: torch.device) -> Iterator[None]:
    """Take the parameters from `model` at the end. Its hooks form cycles, which would keep them until a collection."""
    try:
        yield
    finally:
        placeholders.replace(model, lambda _: nn.Parameter(torch.empty(0)))
        if is_gpu(device):
            gc.collect()
            release_cache()
        heap.trim()


@contextmanager
def _quietly() -> Iterator[None]:
    """The run has shown its notices, and the libraries report every new head. Random numbers stay as they were."""
    with warnings.catch_warnings(action="ignore"), torch.random.fork_rng(devices=[]):
        yield
