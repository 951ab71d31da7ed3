"""Parameters that live below and pass through the device, whatever model computes with them.

What autograd saves of a parameter for the backward pass shares its memory. So a piece of parameters has one memory on
the device, which is empty while the piece is away, and is filled again for whoever has saved it. That a piece is needed
is seen by looking at every operator's arguments, forward and backward; `Order` says what to fetch then, and what next.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode

from shoal.errors import Race
from shoal.memory._order import Order
from shoal.memory._protocol import Beside


@dataclass(slots=True, eq=False)
class Page:
    """Parameters that share one memory below, and move as one.

    Args:
        below: all of that memory, as bytes.
        device: the same on the device, which has no memory while the page is away.
        parameters: each with its places in both.
    """

    below: Tensor
    device: Tensor
    parameters: list[tuple[nn.Parameter, Tensor, Tensor]] = field(default_factory=list)
    arriving: Callable[[], None] | None = None

    @classmethod
    @torch.no_grad()
    def of(cls, parameters: Sequence[nn.Parameter], device: torch.device) -> Page:
        """Of `parameters`, which share a memory."""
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
        """Called beside the computation that needs it."""
        if self.device.is_cuda:  # what was there before has been computed with, and its memory is free
            torch.cuda.current_stream(self.device.device).synchronize()
        self.device.untyped_storage().resize_(self.below.numel())
        self.device.copy_(self.below, non_blocking=True)

    def wait(self) -> None:
        """Returns when it is there."""
        if self.arriving is not None:
            wait, self.arriving = self.arriving, None
            wait()
            if self.device.is_cuda:
                self.device.record_stream(torch.cuda.current_stream(self.device.device))

    def leave(self) -> None:
        self.wait()
        self.device.untyped_storage().resize_(0)


class Pages(TorchDispatchMode):
    """The parameters of a model that are below; all others stay where they are.

    Args:
        parameters: those that pass through `device`.
        room: bytes for them there; None: twice the largest page.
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
            together.setdefault(parameter.data.untyped_storage()._cdata, []).append(parameter)
        self._by_memory = {memory: Page.of(found, device) for memory, found in together.items()}
        self._pages = {page.device.untyped_storage()._cdata: page for page in self._by_memory.values()}
        sizes = {page: page.below.numel() for page in self._pages.values()}
        self.order = Order(sizes, room or 2 * max(sizes.values(), default=0))
        self._noted: dict[Hashable, Sequence[Page]] = {}
        self._last: list[Page] = []
        self._written: set[Page] = set()

    def note_writing(self, parameter: Tensor) -> None:
        """The memory of `parameter` below was written: what is on the device counts until the pass ends."""
        page = self._by_memory.get(parameter.untyped_storage()._cdata)
        if page is not None:
            self._written.add(page)

    @contextmanager
    def passing(self, kind: Hashable) -> Iterator[None]:
        """Computations in which the parameters are on the device. What is there at the end stays for the next ones,
        unless somebody writes to it below.

        Args:
            kind: those of one kind need parameters in the same order, as far as anybody knows.
        """
        written, self._written = self._written, set()
        self._let_go(self.order.drop(written))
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
        """Let go of all that is on the device."""
        self._let_go(self.order.drop())

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # nothing here is compiled, and saying so at every operator takes as long as all the rest

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        needed = list(self._among(args))
        if kwargs:
            needed += self._among(kwargs.values())
        if needed:
            if func._schema.is_mutable:
                self._refuse_writing(func, args)
            needed = list(dict.fromkeys(needed))
            if needed != self._last:
                self._need(needed)
        return func(*args, **(kwargs or {}))

    def _among(self, values: Iterable[Any]) -> Iterator[Page]:
        for value in values:
            if isinstance(value, Tensor):
                if value.layout == torch.strided and (page := self._pages.get(value.untyped_storage()._cdata)):
                    yield page
            elif isinstance(value, list | tuple):
                yield from self._among(value)

    def _need(self, pages: list[Page]) -> None:
        self._last = pages
        gone, missing = self.order.need(pages)
        self._let_go(gone)
        for page in missing:
            self._fetch(page)
        for page in pages:
            page.wait()
        while (found := self.order.ahead()) is not None:
            self._let_go(found[0])
            self._fetch(found[1])

    def _fetch(self, page: Page) -> None:
        page.arriving = self._beside(page.fetch, "load", "to_device", page.below.numel())

    def _let_go(self, pages: Iterable[Page]) -> None:
        for page in pages:
            page.leave()

    def _place(self, where: int) -> None:
        """All parameters are below (1), or on the device (2)."""
        for page in self._pages.values():
            for places in page.parameters:
                places[0].data = places[where]  # type: ignore[assignment]

    def _refuse_writing(self, func: Any, args: Sequence[Any]) -> None:
        for value, said in zip(args, func._schema.arguments, strict=False):
            if said.is_write and any(self._among([value])):
                raise Race("parameters were written during a forward or backward pass")
