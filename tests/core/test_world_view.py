"""A view passes every member of `World` on, and overrides members only with their own parameters."""

from __future__ import annotations

import inspect
from pkgutil import resolve_name
from types import SimpleNamespace
from typing import Any

import pytest

from shoal.core.world import World
from shoal.core.world_view import WorldView

MEMBERS = [name for name in vars(World) if not name.startswith("_")]
VIEWS = [
    "shoal.systems.hierarchical.islands:Islands",
    "shoal.elastic.replicas.pending_transfers:_PatientWorld",
    "shoal.elastic.shards.exchange:_Isolated",
    "shoal.elastic.views:_Among",
    "shoal.systems.coflow.transfer_order:OrderedWorld",
]


def test_members_follow_the_world() -> None:
    world: Any = SimpleNamespace(_private=1)
    view = WorldView(world)
    for name in MEMBERS * 2:
        setattr(world, name, object())
        assert getattr(view, name) is getattr(world, name), name
    assert not hasattr(view, "_private")


def form_of(member: Any) -> Any:
    if isinstance(member, property):
        return property
    parameters = inspect.signature(member).parameters.values()
    return inspect.iscoroutinefunction(member), [str(parameter) for parameter in parameters]


@pytest.mark.parametrize("view", VIEWS)
def test_overrides_fit_the_interface(view: str) -> None:
    overrides = {name: form_of(member) for name, member in vars(resolve_name(view)).items() if name in MEMBERS}
    assert overrides
    assert overrides == {name: form_of(vars(World)[name]) for name in overrides}
