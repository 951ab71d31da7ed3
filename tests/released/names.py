"""What people who use Shoal have written down: names to import and their arguments, commands, strategies, keys."""

from __future__ import annotations

import dis
import importlib
import inspect
import pkgutil
import re
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from types import ModuleType
from typing import Any

import typer
from shoal.lab.script import ScriptFile

import shoal
from shoal import recipes, registry, schema
from shoal.cli.main import app
from shoal.cluster.file import ClusterFile
from shoal.job import Job

DOCUMENTED = (
    "shoal:DecentralizedDataParallel",
    "shoal.errors:UserError",
    "shoal.graph:cuts",
    "shoal.graph:split",
    "shoal.integrations.hugging_face:decentralized",
    "shoal.integrations.hugging_face:prepare",
    "shoal.integrations.lightning:ShoalStrategy",
    "shoal.models.games:adversarial",
    "shoal.models.games:frozen",
    "shoal.models.gpt:GPT",
    "shoal.models.hugging_face:causal",
    "shoal.models.hugging_face:pretrained",
    "shoal.models.local:head",
    "shoal.models.losses:classification",
    "shoal.models.losses:masked_token",
    "shoal.models.losses:next_token",
    "shoal.models.mixture:Mixture",
    "shoal.models.mixture_gpt:MixtureGPT",
    "shoal.models.projected:ProjectedGPT",
    "shoal.models.subspace:SubspaceGPT",
    "shoal.report.compare:compare",
    "shoal.report.measured:summarise",
)
"""What the docs name in a form that `in_the_manual` may miss. An older release lacks some."""
MODULES = ("shoal.transport.engines", "shoal.world")
"""Modules that are handed out or documented as a whole."""


def everything() -> dict[str, dict[str, list[str]]]:
    """Kind → name → what can be said there."""
    return {
        "python": dict(python()),
        "attributes": dict(attributes()),
        "commands": dict(commands(typer.main.get_command(app), "shoal")),
        "strategies": dict(strategies()),
        "keys": dict(keys()),
        "recipes": {name: list(recipes.load(name).overrides) for name in recipes.names()},
        "defaults": {name: [default] for name, default in defaults()},
    }


def handed_out() -> Iterator[tuple[str, Any]]:
    """``"package:name"`` → what it is."""
    for module in exporting_modules():
        yield from ((f"{module.__name__}:{name}", getattr(module, name)) for name in module.__all__)
    for module in MODULES:
        for name, value in vars(importlib.import_module(module)).items():
            if not name.startswith("_") and getattr(value, "__module__", None) == module:
                yield f"{module}:{name}", value
    yield from ((place, value) for place in (*DOCUMENTED, *in_the_manual()) if (value := resolve(place)) is not None)


def exporting_modules() -> Iterator[ModuleType]:
    """Every package and module that has an ``__all__``."""
    source = Path(shoal.__file__).parents[1]
    for file in sorted(source.glob("shoal/**/*.py")):
        if re.search(r"^__all__\b", file.read_text(encoding="utf-8"), re.MULTILINE):
            parts = file.relative_to(source).with_suffix("").parts
            yield importlib.import_module(".".join(parts).removesuffix(".__init__"))


def in_the_manual() -> Iterator[str]:
    """The dotted names and the imports in the README and the docs of the checkout that `shoal` comes from."""
    root = Path(shoal.__file__).parents[2]
    for page in [root / "README.md", *sorted(root.glob("docs/**/*.md"))]:
        text = page.read_text(encoding="utf-8")
        yield from re.findall(r"\bshoal(?:\.\w+)+(?::\w+)?", text)
        for module, imported in re.findall(r"\bfrom (shoal[.\w]*) import ([\w, ]+)", text):
            yield from (f"{module}:{name.split()[0]}" for name in imported.split(",") if name.strip())


def resolve(place: str) -> Any:
    """What ``"package.module:name.name"`` names, or None."""
    try:
        return pkgutil.resolve_name(place)
    except ImportError, AttributeError:
        return None


def python() -> Iterator[tuple[str, list[str]]]:
    """Everything that is called → its arguments in their order; ``*`` stands before those that need their names."""
    for place, value in handed_out():
        yield place, arguments(value)
        for name, method in public(value):
            if inspect.isroutine(method):
                yield f"{place}.{name}", arguments(method)


def attributes() -> Iterator[tuple[str, list[str]]]:
    """Classes → their properties, fields and constants."""
    for place, value in handed_out():
        if inspect.isclass(value):
            others = (name for name, found in public(value) if not inspect.isroutine(found))
            yield place, sorted({*fields(value), *others})


def fields(value: Any) -> set[str]:
    """What instances of a class have: its annotated names, and those that its methods assign to ``self``."""
    found = set[str]()
    for kind in lineage(value):
        found.update(vars(kind).get("__annotations__", {}))
        for method in filter(inspect.isfunction, vars(kind).values()):
            for before, step in pairwise(dis.get_instructions(method)):
                loaded = before.argval[-1:] if isinstance(before.argval, tuple) else (before.argval,)
                if step.opname == "STORE_ATTR" and loaded == ("self",):
                    found.add(step.argval)
    return {name for name in found if not name.startswith("_")}


def lineage(value: Any) -> list[type]:
    """A class and its bases, as far as they are Shoal's."""
    return [kind for kind in getattr(value, "__mro__", ()) if kind.__module__.startswith("shoal.")]


def public(value: Any) -> Iterator[tuple[str, Any]]:
    """What a class defines or inherits."""
    for name in dict.fromkeys(name for kind in lineage(value) for name in vars(kind)):
        if not name.startswith("_"):
            yield name, getattr(value, name)


def arguments(value: Any) -> list[str]:
    """The names of a callable's arguments, ``name=`` where there is a default; none where nobody says them."""
    try:
        parameters = inspect.signature(value).parameters.values()
    except TypeError, ValueError:
        return []
    found: list[str] = []
    for p in parameters:
        if p.kind is p.KEYWORD_ONLY and "*" not in found:
            found.append("*")
        found.append(
            {p.VAR_POSITIONAL: "*", p.VAR_KEYWORD: "**"}.get(p.kind, p.name + "=" * (p.default is not p.empty))
        )
    return found


def commands(command: Any, name: str) -> Iterator[tuple[str, list[str]]]:
    """Command → its arguments and options."""
    yield name, sorted(said for p in command.params for said in (*p.opts, *p.secondary_opts))
    for word, inner in getattr(command, "commands", {}).items():
        yield from commands(inner, f"{name} {word}")


def strategies() -> Iterator[tuple[str, list[str]]]:
    """Strategy → its options."""
    for seam in registry.SEAMS:
        for name in registry.names(seam):
            options = getattr(registry.load(seam, name), "Options", registry.NoOptions)
            yield f"{seam} {name}", sorted(options.model_fields)


def tables() -> Iterator[tuple[str, schema.Table]]:
    """The tables of the files that people write."""
    for file, model in {"job": Job, "cluster": ClusterFile, "faults": ScriptFile}.items():
        yield from ((f"{file} {table.header}".strip(), table) for table in schema.tables(model))


def keys() -> Iterator[tuple[str, list[str]]]:
    """Table → its keys, and ``key=choice`` for each choice that a key has."""
    for name, table in tables():
        choices = [f"{key}={choice}" for key, known in table.keys.items() for choice in schema.choices(known)]
        yield name, sorted([*table.keys, *choices])


def defaults() -> Iterator[tuple[str, str]]:
    """Each key of a job and each option of a strategy → its default."""
    job = Job().model_dump(mode="json", exclude={"folder"})  # which is the current folder
    yield from ((key, repr(value)) for key, value in flattened(job))
    for seam in registry.SEAMS:
        for name in registry.names(seam):
            options = getattr(registry.load(seam, name), "Options", registry.NoOptions)
            yield from ((f"{seam} {name} {key}", repr(field.default)) for key, field in options.model_fields.items())


def flattened(table: dict[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """The dotted keys of nested tables, with their values."""
    for key, value in table.items():
        if isinstance(value, dict):
            yield from flattened(value, f"{prefix}{key}.")
        else:
            yield prefix + key, value
