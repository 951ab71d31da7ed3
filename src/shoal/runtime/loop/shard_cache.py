"""The shards of a corpus that a member of an elastic run has on its disk. The launcher supplies the implementation."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from shoal.data.shards import Index
from shoal.data.shards.room import Room
from shoal.errors import UserError


class ShardCache(Protocol):
    """Shards are named by their numbers in `index`. Methods that move their bytes are called inside a computation,
    except in timing mode."""

    @property
    def index(self) -> Index: ...

    @property
    def is_origin(self) -> bool:
        """Whether this machine can make any shard, from its own files or from the Hub."""
        ...

    @property
    def room(self) -> Room:
        """Makes room for each shard that is made or stored."""
        ...

    def has(self, shard: int) -> bool: ...

    def prepare(self, shards: Sequence[int]) -> None:
        """At an origin, make these next, in the background."""
        ...

    def failure(self, shard: int) -> str:
        """Why the last attempt to make `shard` has failed; empty if none has."""
        ...

    def lasting_failure(self, shard: int) -> UserError | None:
        """The error of that attempt, if only the user can remove its cause."""
        ...

    def read(self, shard: int) -> bytes:
        """The file of a shard.

        Raises:
            OSError: it is gone.
        """
        ...

    def put(self, shard: int, content: bytes) -> None:
        """Store the file of a shard that another member has sent.

        Raises:
            ValueError: it is damaged, or of another shard.
            OSError: the disk is full.
        """
        ...
