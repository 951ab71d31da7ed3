"""The further methods that an algorithm has with certain `Traits`, and that a worker calls only then."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Protocol, cast

from torch import Tensor

from shoal.core.state import Block
from shoal.core.world import Key, Task
from shoal.mixing._protocol import Mixing
from shoal.mixing.deltas.bounds import Bounds


class Windowed(Mixing, Protocol):
    """An algorithm with the `windows` trait."""

    def open_windows(self) -> None:
        """Called before the first step if updates may outlast their steps. The gate then has no other buckets."""
        ...

    def defer(self, updates: Mapping[Key, Task[None]]) -> None:
        """The step ends without waiting for these calls of `update`; `settle` must."""
        ...


class Gathering(Mixing, Protocol):
    """An algorithm with the `gathers` trait."""

    def shard_parameters(self) -> None:
        """Called before the first step if every pass is preceded by `hold`."""
        ...

    async def hold(self, t: int, needed: Sequence[Block], upcoming: Sequence[Block]) -> None:
        """Wait for the parameters of `needed`, begin to fetch those of `upcoming`, and free all others."""
        ...

    async def allocate_gradients(self, blocks: Sequence[Block]) -> None:
        """Called before a backward pass."""
        ...


class EarlyHead(Mixing, Protocol):
    """An algorithm with the `early_head` trait."""

    def sum_head(self, block: Block, t: int) -> None:
        """Called when a bucket with `BlockSpec.head` is sealed. `update` follows once it has its `Block.lookups`."""
        ...


class Lagging(Mixing, Protocol):
    """An algorithm with the `lags` trait."""

    async def decide(self, t: int) -> None:
        """Wait until the gate has decided on step `t`, so that `rewind` keeps it. Called if step ``t + 1`` was
        dropped."""
        ...

    async def rewind(self, t: int) -> int:
        """Go back to the last update that all replicas share, after a failure in step `t`. Returns the number of steps
        that it contains."""
        ...


class Rounds(Mixing, Protocol):
    """An algorithm with the `agreed` trait. `Block.shared_version` counts the rounds in its agreed weights."""

    async def apply_overdue(self) -> None:
        """Wait for the rounds that this member has gone on without. Members that then wait for each other after the
        same step have the same agreed weights."""
        ...

    bounds: Bounds
    """The bounds on what each member adds to the agreed weights, with the members that keep exceeding them."""

    @property
    def undoable_rounds(self) -> int:
        """How many rounds `undo` can take back."""
        ...

    async def undo(self, rounds: int) -> None:
        """Take back the last `rounds`, which a failure has kept from another member."""
        ...

    def replaced(self, rounds: int) -> Iterator[tuple[int, Block, slice, Tensor]]:
        """The parts of the agreed weights that the last of the `undoable_rounds` have changed. Each comes with the
        number of later rounds, and with its values before the change; a later change comes first."""
        ...

    def due(self, t: int) -> Sequence[slice]:
        """The parts of the buckets, laid end to end, whose deltas this member is likely to send after step `t`."""
        ...

    def take_shifted(self) -> Sequence[slice]:
        """The parts in which the rounds have changed this member's parameters since the last call."""
        ...

    def hold_back(self, steps: int) -> None:
        """Keep this member's deltas from counting for these `steps`, because it has begun from an outdated copy of the
        model. The others send what they learned meanwhile, which its own contributions would only dilute."""
        ...

    @property
    def is_catching_up(self) -> bool:
        """Whether this member is held back for at least another period, and other members are still sending deltas."""
        ...

    def repair(self, steps: int) -> None:
        """Suspend the outer momentum for these `steps`, because the agreed weights were set back. The deltas then
        restore earlier updates, which it must not lengthen again."""
        ...


def rounds_of(mixing: Mixing) -> Rounds | None:
    """`mixing`, if it has agreed weights."""
    return cast(Rounds, mixing) if mixing.traits.agreed else None
