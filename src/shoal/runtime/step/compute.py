"""Helpers for the forward and backward passes: micro-batches, batch loading and autocast.

Everything here is synchronous and runs inside `World.run` or `World.reach`. Losses are summed over valid targets and
divided by a constant, the same for all workers and steps, so gradients of unequal micro-batches add up to the gradient
of their union and the weights are about 1.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager

import torch
from torch import Tensor

from shoal.core.loading import DTYPES, LoadedJob
from shoal.data.packing import dynamically_packed
from shoal.devices.gpu import autocast, precision_on, to_device
from shoal.devices.kernels import rounded_rows
from shoal.job import Job

_WHILE_FETCHING = "while reading a batch of the data"


class MadeBatch(list[int]):
    """The samples of a micro-batch, with the tensors that the task has made for them."""

    def __init__(self, samples: Sequence[int], tensors: Sequence[Tensor]) -> None:
        super().__init__(samples)
        self.tensors = tensors


def micro_batches(samples: Sequence[int], micro: int) -> list[Sequence[int]]:
    """`samples` cut into micro-batches of `micro`; the last may be shorter."""
    return [samples[k : k + micro] for k in range(0, len(samples), micro)]


def fetch(
    loaded: LoadedJob,
    job: Job,
    device: torch.device,
    samples: Sequence[int],
    *,
    train: bool,
    tight: bool = False,
    row: int = 0,
    rounded: bool = False,
) -> tuple[Tensor, ...]:
    """The batch of these samples on `device`, floating-point inputs in the parameters' dtype.

    Args:
        tight: the batch may have any shape, so a dataset that pads its samples pads them only to the longest of these.
        row: the most positions to which a tight batch may join samples; see `Packed.joined_batch`.
        rounded: that row is padded to a length that suits `device`.
    """
    source = loaded.corpus.train if train else loaded.corpus.held_out
    dtype = DTYPES[job.run.precision]
    try:
        if isinstance(samples, MadeBatch):
            batch = samples.tensors
        elif tight and (packed := dynamically_packed(source)) is not None:
            least = rounded_rows(device, sum(packed.lengths(samples))) if rounded else 0
            batch = packed.joined_batch(samples, row, least)
        elif tight:
            batch = loaded.task.optimised(getattr(source, "tight_batch", source.batch)(samples))
        else:
            batch = source.batch(samples)
    except Exception as error:
        error.add_note(_WHILE_FETCHING)
        raise
    return tuple(_on(device, t, dtype if t.is_floating_point() else t.dtype) for t in batch)


def _on(device: torch.device, tensor: Tensor, dtype: torch.dtype) -> Tensor:
    """An ordinary copy from the host would wait for the pass before."""
    return to_device(tensor.to(dtype), device) if tensor.is_cpu else tensor.to(device=device, dtype=dtype)


def is_data_failure(error: Exception) -> bool:
    """Whether a dataset has raised `error` in `fetch`, so that the model and its optimizer are intact."""
    return _WHILE_FETCHING in getattr(error, "__notes__", ())


def precision(job: Job, device: torch.device, *, graph: bool = False) -> AbstractContextManager[object]:
    """Autocast, if `device` computes in 16 bits. An operator `graph` is captured alike for all devices, so it cannot
    use a precision of their own."""
    return autocast(device, job.run.precision if graph else precision_on(device, job.run.precision))
