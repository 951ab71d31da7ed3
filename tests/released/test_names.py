"""What could be written at a release can be written here: ``promised/`` has all of it. Additions are free.

Whoever takes something away leaves a successor that answers to the old name and says in one line what to write.
"""

from __future__ import annotations

import inspect
import json
from collections.abc import Iterable, Iterator
from typing import Any

import pytest
import typer
from pydantic import TypeAdapter, ValidationError

from released import names, runs
from shoal import registry, schema
from shoal.cli.main import app
from shoal.errors import UserError

Names = dict[str, dict[str, list[str]]]
TYPE_VARIABLES = ("shoal.world:T", "shoal.world:T_co")
"""Recorded with their whole module, but never documented."""
REMOVED = {
    ("shoal.transport:Meeting.store", "is gone"),  # anyone could reach it; `engine_store` replaces it
    ("shoal.data.text:find_files", "got an unexpected keyword argument 'ignoring'"),  # ignore rules always apply
}
"""What 0.7.0 has removed on purpose."""


@pytest.fixture(params=["bc442e9", "4182ea3", "f373017b", "a50665bc", "81679313", "d72f893e", "f0f3beeb"])
def recorded(request: pytest.FixtureRequest) -> Names:
    return json.loads((runs.HERE / "promised" / f"{request.param}.json").read_text())


def none_of(lost: Iterable[tuple[str, str]]) -> None:
    """Fail if anything is lost, and say what."""
    lines = [f"{name}: {why}" for name, why in lost if (name, why) not in REMOVED]
    assert not lines, "\n".join(["as released, but not here:", *lines])


def test_functions_and_classes_are_there_and_take_the_same_arguments(recorded: Names) -> None:
    called = {place: said for place, said in recorded["python"].items() if place not in TYPE_VARIABLES}
    none_of((place, why) for place, said in called.items() for why in uncallable(place, said))


def test_classes_have_the_same_attributes(recorded: Names) -> None:
    none_of(
        (f"{place}.{name}", "is gone")
        for place, attributes in recorded["attributes"].items()
        for name in lost_attributes(names.resolve(place), attributes)
    )


def test_commands_take_the_same_options(recorded: Names) -> None:
    none_of(lacking(recorded["commands"], dict(names.commands(typer.main.get_command(app), "shoal"))))


def test_files_take_the_same_keys(recorded: Names) -> None:
    found = {
        name: [said for said in recorded["keys"].get(name, ()) if takes(table, said)] for name, table in names.tables()
    }
    none_of(lacking(recorded["keys"], found))


def takes(table: schema.Table, said: str) -> bool:
    """Whether `table` takes ``key`` or ``key=choice``; a choice need not be offered any more."""
    key, _, choice = said.partition("=")
    known = table.keys.get(key)
    if known is None or not choice:
        return known is not None
    try:
        TypeAdapter(known.rebuild_annotation()).validate_python(int(choice) if choice.isdigit() else choice)
    except ValidationError:
        return False
    return True


def test_strategies_take_the_same_options(recorded: Names) -> None:
    found = {}
    for strategy in recorded["strategies"]:
        try:
            options = getattr(registry.load(*strategy.split()), "Options", registry.NoOptions)
        except UserError:
            continue
        found[strategy] = list(options.model_fields)
    none_of(lacking(recorded["strategies"], found))


def lacking(recorded: dict[str, list[str]], found: dict[str, list[str]]) -> Iterator[tuple[str, str]]:
    for name, said in recorded.items():
        if name not in found:
            yield name, "is gone"
        for option in set(said) - set(found.get(name, said)):
            yield name, f"does not take {option}"


def uncallable(place: str, said: list[str]) -> Iterator[str]:
    """What calls of `place` with the arguments of the release would stumble over."""
    value = names.resolve(place)
    if value is None:
        yield "is gone"
        return
    try:
        signature = inspect.signature(value)
    except TypeError, ValueError:
        return
    star = next((n for n, name in enumerate(said) if name.startswith("*")), len(said))
    for call in (said, [name for name in said if not name.endswith("=")]):  # with everything, then with what is needed
        in_order = [name.rstrip("=") for name in said[:star] if name in call]
        by_name = [name.rstrip("=") for name in said[star:] if name in call and not name.startswith("*")]
        try:
            bound = signature.bind(*in_order, **{name: name for name in by_name})
        except TypeError as error:
            yield str(error)
            return
        yield from (f"{was} is {name}" for name, was in bound.arguments.items() if was in in_order and was != name)


def lost_attributes(value: Any, recorded: list[str]) -> list[str]:
    """Those that neither a class nor its instances have."""
    fields = names.fields(value)
    return [name for name in recorded if not hasattr(value, name) and name not in fields]
