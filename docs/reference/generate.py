"""Generate the reference pages from the code: ``make docs``.

A generated page keeps its hand-written introduction. Everything below `MARKER` is replaced, so correct that part in the
help text, `Field` description, docstring or recipe that it comes from.
"""

from __future__ import annotations

import inspect
import os
import re
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from enum import Enum
from functools import partial
from pathlib import Path
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin, get_type_hints

import typer
from pydantic import BaseModel
from pydantic.fields import FieldInfo

from shoal import compress, schedule, topology
from shoal.cli.commands import FLAGS, GROUPS
from shoal.cli.main import app
from shoal.cluster.file import ClusterFile
from shoal.job import Job, recipes
from shoal.utils import registry, schema
from shoal.utils.units import Quantity

sys.path.append(str(Path(__file__).parents[2] / "benchmarks" / "claims"))

import verdict_tables
from verdicts import TITLE_PAPERS, Claim, load_claims

FOLDER = Path(__file__).parent
MARKER = "<!-- The rest of this page is generated from the code by `make docs`. -->\n"
TYPES = {bool: "boolean", int: "integer", float: "number", str: "string"}
CODECS = (
    "none fp16 int8/256 int8/256/random int4/256 int4/256/random rotated/8 rotated/6 rotated/4 standardised/4 "
    "top-k/0.1 top-k/0.1/fp16 top-k/0.1/int8 top-k/0.01 random-k/0.01 random-k/0.01/plain sign top-signs/64/4096"
)
TWO_STAGES_EACH = ("interleaved", "ministages")
"""Schedules that are shown with two stages on each device."""
BASE_STRATEGIES = {
    "mixing": ("all-reduce", "diloco", "federated"),
    "compress": ("int8", "top-k"),
    "optim": ("adam",),
}
"""Kind → the strategies that describe an option for all others that have it with the same default and meaning."""
MIN_SHARING_COMMANDS = 3
"""An option that this many commands have with the same default and meaning is described once."""

Row = tuple[str, ...]


def markdown(text: str | None) -> str:
    """A docstring or help text as Markdown."""
    return inspect.cleandoc(text or "").replace("``", "`").replace("\b\n", "")


def table(header: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    def line(cells: Sequence[object]) -> str:
        return "| " + " | ".join(" ".join(str(cell).split()).replace("|", r"\|") for cell in cells) + " |"

    return "\n".join([line(header), "|---" * len(header) + "|", *map(line, rows)])


def type_name(annotation: Any, metadata: Sequence[object] = ()) -> str:
    """A key's type in TOML's terms, or the kind of quantity that it takes."""
    origin, arguments = get_origin(annotation), get_args(annotation)
    if quantity := next((each for each in metadata if isinstance(each, Quantity)), None):
        return quantity.name.removeprefix("a ")
    if origin is Annotated:
        return type_name(arguments[0], arguments[1:])
    if origin in (Union, UnionType):
        return " or ".join(dict.fromkeys(type_name(each) for each in arguments if each is not NoneType))
    if origin is Literal:
        return ", ".join(f'`"{each}"`' if isinstance(each, str) else f"`{each}`" for each in arguments)
    if (origin or annotation) in (list, tuple, Sequence):
        return "array"
    return TYPES.get(annotation, "table")


def key_rows(fields: Mapping[str, FieldInfo]) -> list[Row]:
    def row(name: str, field: FieldInfo) -> Row:
        text = "" if field.default_factory is os.getcwd else schema.default(field)  # the same on every machine
        default = f"`{text}`" if text else "–"
        if field.is_required():
            default = "required"
        return f"`{name}`", type_name(field.annotation, field.metadata), default, markdown(field.description)

    return [row(name, field) for name, field in fields.items()]


def file_keys(model: type[BaseModel]) -> Iterator[str]:
    for each in schema.tables(model):
        if each.keys:
            yield f"## `{each.header}`" if each.path else "## Top-level keys"
            yield markdown(each.model.__doc__) if each.path else ""
            yield table(["key", "type", "default", "meaning"], key_rows(each.keys))


def option_rows(kind: str, name: str) -> list[Row]:
    options = registry.options_model(kind, name)
    return key_rows(schema.fields(options)) if options else []


def strategy_options(kind: str, name: str) -> Iterator[str]:
    """A table of a strategy's own options, and links for those that a base strategy describes."""
    rows = option_rows(kind, name)
    references = []
    for base in BASE_STRATEGIES.get(kind, ()):
        if base == name:
            break
        base_rows = option_rows(kind, base)
        shared = [row[0] for row in rows if row in base_rows]
        if shared:
            references.append(f"Options as in [`{base}`](#{base}): {', '.join(shared)}.")
        rows = [row for row in rows if row not in base_rows]
    if rows:
        yield table(["option", "type", "default", "meaning"], rows)
    yield "\n".join(references)


def strategy_text(kind: str, name: str) -> str:
    """A strategy's docstring. A paper's synchronisation algorithm has only its summary, and a link to the rest."""
    module = registry.load(kind, name)
    text = markdown(module.__doc__)
    if kind != "mixing" or not module.__name__.startswith("shoal.systems."):
        return text
    summary = text.partition("\n\n")[0]
    return f"{summary}\n[Update rule and limits](../../src/{module.__name__.replace('.', '/')}.py)."


def strategies(kind: str) -> Iterator[str]:
    names = registry.names(kind)
    yield "## Overview"
    yield ", ".join(f"[`{name}`](#{name})" for name in names) + "."
    yield f"`shoal list {kind}` prints a summary of each."
    for name in names:
        yield f"## `{name}`"
        yield strategy_text(kind, name)
        yield from strategy_options(kind, name)


def listed_commands() -> dict[str, Any]:
    """The words that a user types → the command, in the order of ``shoal --help``."""
    program: Any = typer.main.get_command(app)
    found = {}
    for name in (name for names in GROUPS.values() for name in names):
        command = program.commands[name]
        inner = getattr(command, "commands", {})
        found |= {f"{name} {word}": each for word, each in inner.items()} or {name: command}
        found |= {f"{name} {flag}": program.commands[target] for flag, target in FLAGS.get(name, {}).items()}
    return found


def placeholder(annotation: Any) -> str:
    """What stands for an option's value. It comes from the annotation, because typer's own differ by version."""
    if isinstance(annotation, type) and issubclass(annotation, Enum):
        return f"({', '.join(f'`{choice.value}`' for choice in annotation)})"
    if get_origin(annotation) is Literal:
        return f"({', '.join(f'`{choice}`' for choice in get_args(annotation))})"
    if get_args(annotation):
        return placeholder(get_args(annotation)[0])
    return {int: "N", float: "NUMBER", Path: "PATH"}.get(annotation, "TEXT")


def parameter_row(parameter: Any, annotation: Any) -> Row:
    meaning = markdown(getattr(parameter, "help", None))
    if parameter.param_type_name == "argument":
        name = (parameter.metavar or parameter.name).upper().replace("[", "").replace("]", "")
        return f"`{name}`" if parameter.required else f"`{name}` (optional)", meaning
    flags = ", ".join(f"`{flag}`" for flag in (*parameter.opts, *parameter.secondary_opts))
    default = getattr(parameter.default, "value", parameter.default)
    if parameter.is_flag:
        default = parameter.opts[0] if default else None
    else:
        flags += f" {parameter.metavar or placeholder(annotation)}"
    if isinstance(default, str | int | float | Path) and default != "" and "(default" not in meaning:
        meaning += f" Default: `{default}`."
    return flags, meaning


def parameter_rows(command: Any) -> list[Row]:
    annotations = get_type_hints(inspect.unwrap(command.callback))
    return [parameter_row(parameter, annotations[parameter.name]) for parameter in command.params]


def shared_options(rows: Iterable[Row]) -> dict[Row, str]:
    """The rows that several commands have → their flag. Of one flag's meanings, only the most common is shared."""
    shared: dict[Row, str] = {}
    for row, count in Counter(rows).most_common():
        flag = row[0].split()[0]
        if flag.startswith("`--") and count >= MIN_SHARING_COMMANDS and flag not in shared.values():
            shared[row] = flag
    return shared


def commands() -> Iterator[str]:
    listed = listed_commands()
    rows = {words: parameter_rows(command) for words, command in listed.items()}
    shared = shared_options(row for command_rows in rows.values() for row in command_rows)
    header = ["argument", "meaning"]

    def links(names: Sequence[str]) -> str:
        members = [words for words in listed if words.split()[0] in names]
        return ", ".join(f"[`{words}`](#shoal-{words.replace(' ', '-')})" for words in members)

    yield "## Overview"
    yield table(["group", "commands"], [[group, links(names)] for group, names in GROUPS.items()])
    yield "## Shared options"
    yield table(header, sorted(shared))
    for words, command in listed.items():
        yield f"## shoal {words}"
        yield markdown(command.help)
        yield "\n".join(f"    {line}" for line in re.findall(r"^  +(\S.*)$", command.epilog or "", re.MULTILINE))
        own_rows = [row for row in rows[words] if row not in shared]
        if own_rows:
            yield table(header, own_rows)
        flags = [shared[row] for row in rows[words] if row in shared]
        if flags:
            yield f"[Shared options](#shared-options): {', '.join(flags)}."


def recipe_table() -> Iterator[str]:
    def row(name: str) -> Row:
        recipe = recipes.load(name)
        return f"`{name}`", recipe.summary.removesuffix(".") + ".", recipe.claim, recipe.differences

    yield table(["recipe", "method", "the paper's claim", "differences from the paper"], map(row, recipes.names()))


def claims_of(paper: str | None) -> dict[str, Claim]:
    """The claims of one of `TITLE_PAPERS`, or all the others."""

    def paper_of(claim: Claim) -> str | None:
        return next((name for name in TITLE_PAPERS if name in claim["recipes"]), None)

    return {name: claim for name, claim in load_claims().items() if paper_of(claim) == paper}


def verdict_link(name: str, claim: Claim) -> str:
    return f"[{verdict_tables.label(name, claim)}](reference/verdicts.md#{name})"


def paper_verdicts(paper: str) -> Iterator[str]:
    rows = [
        (f"`{name}`", claim["claim"], verdict_tables.main_figure(name, claim), verdict_link(name, claim))
        for name, claim in claims_of(paper).items()
    ]
    yield table(["name", "the paper's claim", "our figure", "verdict"], rows)


def short_verdicts() -> Iterator[str]:
    yield verdict_tables.counts()
    rows = [(claim["system"], claim["claim"], verdict_link(name, claim)) for name, claim in claims_of(None).items()]
    yield table(["system", "the paper's claim", "verdict"], rows)


def experiments() -> Iterator[str]:
    for name, claim in load_claims().items():
        yield f"## `{name}`"
        yield from verdict_tables.description(name, claim)


def codecs() -> Iterator[str]:
    def row(name: str) -> list[str]:
        codec = compress.parse(name)
        nbytes = codec.nbytes(10**6, 4)
        return [f"`{name}`", f"{nbytes:,}", f"{4e6 / nbytes:.1f}", f"{codec.contraction(1000):.4g}"]

    yield "## Message sizes"
    yield (
        "Bytes are for a million float32 elements. The contraction δ, for a thousand elements, bounds the error:\n"
        "E‖x − C(x)‖² ≤ (1 − δ) ‖x‖². With δ = 0 there is no such bound."
    )
    yield table(["codec", "bytes", "compression ratio", "δ"], map(row, CODECS.split()))
    yield 'With `policy = "adaptive"`, `factor = 100` and `values = "same"`, five links get these codecs:'
    chosen = compress.adaptive_top_k({(str(seconds), "b"): seconds for seconds in (1, 5, 20, 400, 10000)}, 100)
    yield table(
        ["uncompressed time", "codec", "compressed time"],
        [
            [f"{seconds} s", f"`{codec.name}`", f"{float(seconds) * codec.nbytes(10**6, 4) / 4e6:.4g} s"]
            for (seconds, _), codec in sorted(chosen.items(), key=lambda item: int(item[0][0]))
        ],
    )
    yield from strategies("compress")


def replayed(name: str, devices: str, microbatches: int) -> tuple[Any, Any]:
    """A schedule's actions and their replay, if a backward pass takes as long as two forward passes."""
    stages = list(devices)
    actions = registry.strategy("schedule", name)(stages, microbatches)
    return actions, schedule.replay(actions, stages, microbatches, seconds=lambda action: 1.0 + (action.kind == "B"))


def schedules() -> Iterator[str]:
    def row(name: str) -> list[str]:
        stages_each = 2 if name in TWO_STAGES_EACH else 1
        devices = "abcd" * stages_each
        cells = [f"{100 * replayed(name, devices, count)[1].bubble('a'):.1f} %" for count in (4, 6, 16, 64)]
        for device in "ad":
            held = peak = 0
            for action in replayed(name, devices, 16)[0][device]:
                held += {"F": 1, "B": -1, "I": 0, "W": -1}[action.kind]
                peak = max(peak, held)
            cells.append(f"{peak / stages_each:g}")
        return [f"`{name}`", *cells]

    yield "## Idle time and memory"
    yield (
        "The table is for four equal devices, M micro-batches, free communication and a backward pass that takes\n"
        "two forward passes' time. `interleaved` and `ministages` have two stages on each device. *Held* is the peak\n"
        "number of micro-batches whose activations a device keeps, for M = 16."
    )
    header = ["schedule", "idle, M = 4", "M = 6", "M = 16", "M = 64", "held, first device", "held, last device"]
    yield table(header, map(row, registry.names("schedule")))
    yield from strategies("schedule")


def topologies() -> Iterator[str]:
    columns = {name: (name, 1) for name in ("complete", "ring", "one-peer-exponential")}
    columns |= {f"AER, islands of {size}": ("alternating-exponential-ring", size) for size in (1, 2, 4)}

    def cell(name: str, island_size: int, workers: int) -> str:
        graph = registry.strategy("topology", name)()
        peers = tuple(f"d{i:02d}" for i in range(workers))
        island = {peer: i // island_size for i, peer in enumerate(peers)}
        factor, period = topology.spectral(graph, peers, island), graph.period(peers, island)
        return f"{'exact' if factor < 1e-12 else f'{factor:.4f}'} in {period}"

    yield "## Contraction per period"
    yield (
        "`0.7071 in 2` means that a period of 2 steps shrinks the workers' distance from their mean to at most 0.7071\n"
        "of its value. AER is the alternating exponential ring; its last island takes the remaining workers."
    )
    rows = [[n, *(cell(name, size, n) for name, size in columns.values())] for n in (3, 4, 6, 8, 16, 32)]
    yield table(["workers", *columns], rows)
    yield from strategies("topology")


SECTIONS: dict[str, Callable[[], Iterator[str]]] = {
    "commands": commands,
    "job": partial(file_keys, Job),
    "cluster": partial(file_keys, ClusterFile),
    "recipes": recipe_table,
    "verdicts": experiments,
    "../systems": short_verdicts,
    **{f"../{paper}": partial(paper_verdicts, paper) for paper in TITLE_PAPERS},
    **{kind: partial(strategies, kind) for kind in registry.KINDS},
    "compress": codecs,
    "schedule": schedules,
    "topology": topologies,
}
"""Name of a page → the paragraphs of its generated part."""


def page(name: str) -> str:
    """The text that the page `name` should have."""
    introduction = (FOLDER / f"{name}.md").read_text(encoding="utf-8").partition(MARKER)[0].rstrip()
    return "\n\n".join(filter(None, [introduction, MARKER.rstrip(), *SECTIONS[name]()])) + "\n"


if __name__ == "__main__":
    for each in SECTIONS:
        (FOLDER / f"{each}.md").write_text(page(each), encoding="utf-8")
