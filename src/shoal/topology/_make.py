"""From what a job says to a topology: a name, or a table with the name and the topology's own options."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

from pydantic import BaseModel

from shoal.topology._protocol import Peer, Topology
from shoal.topology._underlay import Underlay
from shoal.utils import registry
from shoal.utils.registry import Chosen


def make(chosen: Chosen) -> Topology:
    """The topology that `chosen` names.

    Raises:
        UserError: there is none of this name.
        pydantic.ValidationError: its options are not of the right form.
    """
    strategy, options = registry.strategy("topology", registry.split(chosen)[0]), _validated(chosen)
    return strategy() if options is None else strategy(options)


def settle(chosen: Chosen, *, base: Path, peers: Sequence[Peer], underlay: Callable[[], Underlay]) -> Chosen:
    """`chosen` as every worker can make it and gets the same: files read, designs made.

    A topology's module that has something to settle has a function of this name for it.

    Args:
        base: the folder that paths start from.
        underlay: gives the network that the peers share, to topologies that are designed for it.
    """
    settler = getattr(registry.load("topology", registry.split(chosen)[0]), "settle", None)
    return chosen if settler is None else settler(_validated(chosen), base=base, peers=peers, underlay=underlay)


def _validated(chosen: Chosen) -> BaseModel | None:
    name, options = registry.split(chosen)
    model = getattr(registry.load("topology", name), "Options", registry.NoOptions if options else None)
    return None if model is None else model.model_validate(options)
