"""Constructs the topology that a job gives as a name, or as a table with a name and options."""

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
        UserError: the name is unknown.
        pydantic.ValidationError: its options are invalid.
    """
    strategy, options = registry.strategy("topology", registry.split(chosen)[0]), _validated(chosen)
    return strategy() if options is None else strategy(options)


def settle(chosen: Chosen, *, base: Path, peers: Sequence[Peer], underlay: Callable[[], Underlay]) -> Chosen:
    """Resolve `chosen` into a form that is identical on every worker: read its files and compute its design.

    A topology module that needs this defines its own ``settle``.

    Args:
        base: the directory for relative paths.
        underlay: returns the peers' shared network, for topologies that are designed for it.
    """
    settler = getattr(registry.load("topology", registry.split(chosen)[0]), "settle", None)
    return chosen if settler is None else settler(_validated(chosen), base=base, peers=peers, underlay=underlay)


def _validated(chosen: Chosen) -> BaseModel | None:
    name, options = registry.split(chosen)
    model = getattr(registry.load("topology", name), "Options", registry.NoOptions if options else None)
    return None if model is None else model.model_validate(options)
