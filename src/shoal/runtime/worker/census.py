"""What the members of a pooled run tell each other between two epochs; see `shoal.runtime.worker.pooling`."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cache
from typing import Any, TypeVar

from pydantic import TypeAdapter, ValidationError

from shoal.core.decisions import settle
from shoal.core.world import Peer, Tag, World
from shoal.errors import BadMessage
from shoal.runtime.worker.placement import Machine
from shoal.runtime.worker.pools import Ways
from shoal.runtime.worker.resharding import Held, State

T = TypeVar("T")


@dataclass(frozen=True, slots=True, kw_only=True)
class Status:
    """What a member tells the others.

    Args:
        confirmed: a step at which the state is known to exist; training never goes on from an earlier one.
        epoch: the number of the last plan that it knows.
        missing: bytes that it would have to download, for each parameter of the model.
        move_s: how long it last took to load a stage and take its state.
        ways: of the micro-batches of an interrupted step, where stages are held by pools.
    """

    machine: Machine
    held: tuple[Held, ...]
    confirmed: int
    seen_to: int
    epoch: int
    knows_plan: bool
    missing: tuple[int, ...]
    move_s: float
    leaving: bool
    ways: Ways | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Order:
    """The plan as JSON, or what is lacking for one; and what members should download for a better one."""

    plan: str = ""
    why: str = ""
    upcoming: Mapping[Peer, tuple[str, ...]] | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Loaded:
    """What a member has loaded: the `contents` of its shard and its `hello`; or why it could not."""

    contents: tuple[str, ...] = ()
    hello: Mapping[str, str] | None = None
    problem: str = ""


async def gather(world: World, what: str, mine: Any, kind: type[T]) -> dict[Peer, T]:
    """What each member says. It may be downloading or finishing a step; the roster notices if it has failed."""
    told = await settle(world, world.peers, tag(world, what), {"": mine}, lambda all_: {"": all_}, patient=True)
    return {peer: valid(peer, what, kind, lambda n=n: told[""][n][""]) for n, peer in enumerate(world.peers)}


def tag(world: World, what: str) -> Tag:
    return Tag(f"pool-{what}", part=(world.members.epoch,))


_adapter = cache(TypeAdapter[Any])


def valid(peer: Peer, what: str, kind: type[T], raw: Callable[[], Any], *, checked: bool = False) -> T:
    """What `peer` has sent, as a `kind`; `raw` has `checked` that itself."""
    try:
        return raw() if checked else _adapter(kind).validate_python(raw())
    except (ValidationError, LookupError, TypeError, ValueError) as error:
        raise BadMessage(peer, 0, f"{what}: not readable") from error


def interrupted(said: Mapping[Peer, Status], state: State | None) -> Ways | None:
    """The ways of a step that pools can complete: all survivors are in it, and each still has its own work."""
    if state is None:
        return None
    at = (state.version, state.step, False)
    live = {peer for peer, one in said.items() if any((held.version, held.step, held.saved) == at for held in one.held)}
    ways = next((one.ways for peer, one in said.items() if peer in live and one.ways is not None), None)
    survivors = {peer for pool in (ways.pools if ways else ()) for peer in pool} & said.keys()
    return ways if survivors <= live and state.version.is_whole(live) else None
