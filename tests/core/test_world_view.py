"""A view passes every member of `World` on, with its arguments and its result."""

from __future__ import annotations

import asyncio
import inspect
from unittest.mock import create_autospec

import pytest

from shoal.core.world import World
from shoal.core.world_view import WorldView

PROPERTIES = [name for name, member in vars(World).items() if isinstance(member, property)]
METHODS = [name for name, member in vars(World).items() if inspect.isfunction(member) and not name.startswith("_")]


@pytest.fixture(scope="module")
def world() -> World:
    return create_autospec(World, instance=True)


def test_properties_follow_the_world(world: World) -> None:
    view = WorldView(world)
    for name in PROPERTIES:
        value = object()
        setattr(world, name, value)
        assert getattr(view, name) is value, name


@pytest.mark.parametrize("name", METHODS)
def test_a_call_reaches_the_world(world: World, name: str) -> None:
    signature = inspect.signature(getattr(World, name))
    assert inspect.signature(getattr(WorldView, name)) == signature
    _, *parameters = signature.parameters.values()
    named = (inspect.Parameter.KEYWORD_ONLY, inspect.Parameter.VAR_KEYWORD)
    arguments = [object() for each in parameters if each.kind not in named]
    keywords = {each.name: object() for each in parameters if each.kind in named}
    result = getattr(WorldView(world), name)(*arguments, **keywords)
    if inspect.iscoroutinefunction(getattr(World, name)):
        result = asyncio.run(result)
    method = getattr(world, name)
    method.assert_called_once_with(*arguments, **keywords)
    assert result is (None if signature.return_annotation == "None" else method.return_value)
