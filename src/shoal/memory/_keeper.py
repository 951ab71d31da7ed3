"""Offload managers: the storage for a worker's buckets, and the contexts in which its passes run."""

from __future__ import annotations

from collections.abc import Collection, Hashable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn

from shoal.memory._gradients import Gradients
from shoal.memory._pages import Pages
from shoal.memory._place import Place
from shoal.memory._saved import Offloading
from shoal.memory._types import Beside


class Keeper:
    """An offload manager. This base class leaves everything on the device.

    `place` has the offloaded weights, and `gradients` takes their gradients there. Each is None if those are resident.
    """

    place: Place | None = None
    gradients: Gradients | None = None

    def take(self, model: nn.Module, names: Collection[str], dtype: torch.dtype | None = None) -> None:
        """Register the parameters of `model` that it manages. Autocast computes in `dtype`."""

    def note_writing(self, parameter: Tensor) -> None:
        """Record a write to the offloaded storage of `parameter`, which invalidates its copy on the device."""

    def present(self, model: nn.Module, kind: Hashable) -> AbstractContextManager[object]:
        """Context in which `model`, or a copy of it, can compute with its offloaded parameters.

        Args:
            kind: passes of the same kind use parameters in the same order.
        """
        return nullcontext()

    def saving(self, lasting: Iterable[Tensor]) -> AbstractContextManager[object]:
        """Context, inside `present`, for a forward pass that saves activations.

        Args:
            lasting: tensors that stay on the device anyway.
        """
        return nullcontext()


class Offloader(Keeper):
    """Offloads activations."""

    def __init__(self, offloading: Offloading) -> None:
        self._offloading = offloading

    def saving(self, lasting: Iterable[Tensor]) -> AbstractContextManager[object]:
        return self._offloading.saving(lasting)


class Streamer(Keeper):
    """Offloads buckets and streams their parameters through the device.

    Args:
        room: bytes of parameters on the device; None for twice the largest page.
        offloading: offloads activations; None keeps them on the device.
    """

    def __init__(
        self, place: Place, beside: Beside, device: torch.device, *, room: float | None, offloading: Offloading | None
    ) -> None:
        self.place, self.gradients = place, (gradients := Gradients(beside))
        self._settle = gradients.settle
        self._beside, self._device, self._room, self._offloading = beside, device, room, offloading
        self._model: nn.Module | None = None
        self._names: Collection[str] = ()
        self._pages = WeakKeyDictionary[nn.Module, Pages]()

    def take(self, model: nn.Module, names: Collection[str], dtype: torch.dtype | None = None) -> None:
        self._model, self._names = model, names
        self._pages.clear()

    def note_writing(self, parameter: Tensor) -> None:
        for pages in self._pages.values():
            pages.note_writing(parameter)

    @contextmanager
    def present(self, model: nn.Module, kind: Hashable) -> Iterator[None]:
        if model not in self._pages:
            parameters = [p for name, p in model.named_parameters() if name in self._names]
            self._pages[model] = Pages(parameters, device=self._device, room=self._room, beside=self._beside)
        pages, copied = self._pages[model], model is not self._model
        for other in self._pages.values() if copied else ():
            other.leave()
        with pages.passing(kind):
            yield
            self._settle()
        if copied:
            pages.leave()  # writes to a copy are not reported

    def saving(self, lasting: Iterable[Tensor]) -> AbstractContextManager[object]:
        return nullcontext() if self._offloading is None else self._offloading.saving(lasting)
