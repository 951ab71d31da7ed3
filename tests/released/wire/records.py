"""The fields of the messages that are made from a class. Defaults count, because a sender leaves them out."""

from __future__ import annotations

import dataclasses
import pkgutil
from collections.abc import Iterator
from types import UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin, get_type_hints

from pydantic import BaseModel

from shoal.job import Job
from shoal.utils import schema

RECORDS = {
    "greeting": "transport.peering.admission:Greeting",
    "members' totals": "club.totals_exchange:TotalsMessage",
    "organiser's orders": "transport.peering.organisers:Orders",
    "manifest": "club.manifest:RunManifest",
    "weights' manifest": "models.partial:Manifest",
    "plan": "core.plan:Plan",
    "ballot": "worlds.membership.ballot:Proposal",
    "report": "elastic.reports:MemberReport",
    "decision": "elastic.decision:Decision",
    "replica's state": "elastic.replicas.member_state:MemberState",
    "replicas' assignment": "elastic.replicas.assignment:Assignment",
    "best model's offer": "elastic.best_model:_BestOffer",
    "holder's offer": "elastic.transfers:_Offer",
    "request for parts": "elastic.transfers:_Request",
    "request for shards": "elastic.shards.exchange:_ShardList",
    "member's stock": "elastic.reports:Stock",
    "index of shards": "data.shards.index:Index",
    "pool's shards": "elastic.stages.messages:StageState",
    "pool's order": "elastic.stages.messages:StageAssignment",
    "pool's loaded stage": "elastic.stages.messages:Loaded",
    "pool's request for state": "elastic.stages.resharding:_StateRequest",
    "pool's stored checkpoint": "elastic.stages.replication:_Stored",
    "checkpoint's shard": "core.state.checkpoint:ShardInfo",
    "experts' inventory": "systems.learning_at_home.placement:Inventory",
    "chat's request": "runtime.loop.chat:ChatRequest",
    "chat's reply": "runtime.loop.chat:Reply",
    "chat's round": "runtime.loop.chat:_Round",
    "sampled text": "runtime.loop.samples:_Sample",
    "rollout's answers": "runtime.rollouts.scoring:Answers",
    "rollout's scores": "runtime.rollouts.scoring:Scores",
    "spare's rollout": "runtime.rollouts.spare_samplers:StaleGroup",
    "lender's introduction": "club.lending.protocol:Introduction",
    "lender's status": "club.lending.protocol:LenderStatus",
    "order to a lender": "club.lending.protocol:Order",
}
"""Where a class is and what it is called are not pinned: change its entry here."""


def classes() -> dict[str, type]:
    return {name: pkgutil.resolve_name(f"shoal.{place}") for name, place in RECORDS.items()}


def outlines() -> dict[str, str]:
    """Each field of each record → its type and default; and each table of the job that a host serves → its keys."""
    found = {f"{name}: {field}": text for name, kind in classes().items() for field, text in fields(kind)}
    return found | {f"job {table.header}".strip(): " ".join(sorted(table.keys)) for table in schema.tables(Job)}


def fields(kind: type, outer: tuple[type, ...] = ()) -> Iterator[tuple[str, str]]:
    """Each field's name on the wire, with its type and default. `outer` are the classes that contain this one."""
    outer = (*outer, kind)
    if issubclass(kind, BaseModel):
        for name, known in kind.model_fields.items():
            default = "" if known.is_required() else _default(known.get_default(call_default_factory=True))
            yield known.alias or name, _outline(known.annotation, outer) + default
        return
    hints = get_type_hints(kind)
    for field in dataclasses.fields(kind):
        value = field.default if field.default_factory is dataclasses.MISSING else field.default_factory()
        default = "" if value is dataclasses.MISSING else _default(value)
        yield field.name, _outline(hints[field.name], outer) + default


def _default(value: object) -> str:
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        value = dataclasses.asdict(value)
    return f" = {value!r}"


def _outline(kind: Any, outer: tuple[type, ...]) -> str:
    origin = get_origin(kind)
    if origin is Annotated:
        return _outline(get_args(kind)[0], outer)
    if origin is Literal:
        return " | ".join(map(repr, get_args(kind)))
    inner = [_outline(argument, outer) for argument in get_args(kind)]
    if origin in (Union, UnionType):
        return " | ".join(inner)
    if origin is not None:
        return f"{origin.__name__}[{', '.join(inner)}]"
    if kind in outer:
        return "itself"
    if isinstance(kind, type) and (dataclasses.is_dataclass(kind) or issubclass(kind, BaseModel)):
        return "{" + ", ".join(f"{name}: {text}" for name, text in sorted(fields(kind, outer))) + "}"
    return "..." if kind is Ellipsis else getattr(kind, "__name__", type(kind).__name__)
