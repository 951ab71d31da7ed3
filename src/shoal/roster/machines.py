"""Groups the workers of an elastic run by machine."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def machines_of(statuses: Mapping[str, Mapping[str, Any]]) -> list[tuple[str, ...]]:
    """The workers of each machine, sorted, from every worker's status. A machine goes by its first worker's name.

    Workers belong together only if they list the same workers, so none can claim to be on another's machine.
    """
    machines: dict[str, list[str]] = {}
    for peer in sorted(statuses):
        listed = statuses[peer].get("machine")
        machines.setdefault(repr(listed if isinstance(listed, list) and peer in listed else peer), []).append(peer)
    return [tuple(workers) for workers in machines.values()]
