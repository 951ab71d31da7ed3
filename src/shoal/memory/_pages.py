"""Streams offloaded parameters through the device, for any model.

Tensors that autograd saves from a parameter share its storage. Each page therefore has one storage on the device, which
is resized to zero on eviction and refilled in place. A dispatch mode inspects every operator's arguments, forward and
backward, to detect which pages are needed; `Order` decides what to fetch and evict.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn

from shoal.devices.gpu import synchronize_stream, use_on_current_stream
from shoal.devices.torch_private import DispatchMode, schema_of, storage_id
from shoal.errors import Race
from shoal.memory._order import Order
from shoal.memory._types import Beside


@dataclass(slots=True, eq=False)
class Page:
    """Parameters that share one offloaded storage and are transferred together.

    Args:
        below: the offloaded storage, as bytes.
        device: its counterpart on the device, empty while the page is evicted.
        parameters: each parameter with its view into both.
    """

    below: Tensor
    device: Tensor
    parameters: list[tuple[nn.Parameter, Tensor, Tensor]] = field(default_factory=list)
    arriving: Callable[[], None] | None = None

    @classmethod
    @torch.no_grad()
    def of(cls, parameters: Sequence[nn.Parameter], device: torch.device) -> Page:
        """The page of `parameters`, which must share a storage."""
        first = parameters[0]
        below = torch.empty(0, dtype=torch.uint8, device=first.device).set_(first.data.untyped_storage())
        page = cls(below, torch.empty_like(below, device=device))
        for parameter in parameters:
            here, there = parameter.data, page.device.view(parameter.dtype)
            there = there.as_strided(here.shape, here.stride(), here.storage_offset())
            page.parameters.append((parameter, here, there))
        page.device.untyped_storage().resize_(0)
        return page

    def fetch(self) -> None:
        """Copy the page to the device. Runs in the background."""
        synchronize_stream(self.device.device)  # let kernels on evicted pages finish, so that their memory is free
        self.device.untyped_storage().resize_(self.below.numel())
        self.device.copy_(self.below, non_blocking=True)

    def wait(self) -> None:
        """Wait for a pending fetch."""
        if self.arriving is not None:
            wait, self.arriving = self.arriving, None
            wait()
            use_on_current_stream(self.device)

    def leave(self) -> None:
        self.wait()
        self.device.untyped_storage().resize_(0)


class Pages(DispatchMode):
    """A model's offloaded parameters.

    Args:
        parameters: the parameters to stream through `device`.
        room: device bytes available for them; None for twice the largest page.
        beside: see `shoal.core.world.World.beside`.
    """

    def __init__(
        self,
        parameters: Iterable[nn.Parameter],
        *,
        device: torch.device,
        room: float | None,
        beside: Beside,
    ) -> None:
        super().__init__()
        self._beside = beside
        together: dict[int, list[nn.Parameter]] = {}
        for parameter in parameters:
            together.setdefault(storage_id(parameter.data.untyped_storage()), []).append(parameter)
        self._by_memory = {memory: Page.of(found, device) for memory, found in together.items()}
        self._pages = {storage_id(page.device.untyped_storage()): page for page in self._by_memory.values()}
        sizes = {page: page.below.numel() for page in self._pages.values()}
        self.order = Order(sizes, room or 2 * max(sizes.values(), default=0))
        self._noted: dict[Hashable, Sequence[Page]] = {}
        self._last: list[Page] = []
        self._written: set[Page] = set()

    def note_writing(self, parameter: Tensor) -> None:
        """Mark the page of `parameter` as written. Its copy on the device is used until the current pass ends."""
        page = self._by_memory.get(storage_id(parameter.untyped_storage()))
        if page is not None:
            self._written.add(page)

    @contextmanager
    def passing(self, kind: Hashable) -> Iterator[None]:
        """Context in which the parameters appear to be on the device. Pages stay cached afterwards until written.

        Args:
            kind: passes of the same kind are expected to use parameters in the same order.
        """
        written, self._written = self._written, set()
        self._evict(self.order.drop(written))
        self.order.begin(self._noted.get(kind, ()))
        self._last = []
        self._place(2)
        try:
            with self:
                yield
            self._noted[kind] = tuple(self.order.noted)
        finally:
            self._place(1)

    def leave(self) -> None:
        """Evict all pages."""
        self._evict(self.order.drop())

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        needed = list(self._pages_in(args))
        if kwargs:
            needed += self._pages_in(kwargs.values())
        if needed:
            if schema_of(func).is_mutable:
                self._refuse_writing(func, args)
            needed = list(dict.fromkeys(needed))
            if needed != self._last:
                self._need(needed)
        return func(*args, **(kwargs or {}))

    def _pages_in(self, values: Iterable[Any]) -> Iterator[Page]:
        for value in values:
            if isinstance(value, Tensor):
                if value.layout == torch.strided and (page := self._pages.get(storage_id(value.untyped_storage()))):
                    yield page
            elif isinstance(value, list | tuple):
                yield from self._pages_in(value)

    def _need(self, pages: list[Page]) -> None:
        self._last = pages
        gone, missing = self.order.need(pages)
        self._evict(gone)
        for page in missing:
            self._fetch(page)
        for page in pages:
            page.wait()
        while (found := self.order.ahead()) is not None:
            self._evict(found[0])
            self._fetch(found[1])

    def _fetch(self, page: Page) -> None:
        page.arriving = self._beside(page.fetch, "load", "to_device", page.below.numel())

    def _evict(self, pages: Iterable[Page]) -> None:
        for page in pages:
            page.leave()

    def _place(self, where: int) -> None:
        """Point all parameters at their offloaded (1) or on-device (2) views."""
        for page in self._pages.values():
            for places in page.parameters:
                places[0].data = places[where]  # type: ignore[assignment]

    def _refuse_writing(self, func: Any, args: Sequence[Any]) -> None:
        for value, argument in zip(args, schema_of(func).arguments, strict=False):
            if argument.is_write and any(self._pages_in([value])):
                raise Race("parameters were written during a forward or backward pass")
