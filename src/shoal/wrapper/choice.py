"""Validates the wrapper's synchronisation algorithm, topology and options before any communication."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
from pydantic import BaseModel, ValidationError

from shoal import topology as topologies
from shoal.core.world import Peer
from shoal.errors import UserError
from shoal.mixing import Context, Mixing, Setting, Traits, traits_of, unfit
from shoal.topology import Topology
from shoal.utils import registry
from shoal.utils.registry import Chosen

DEFAULT = "one-peer-exponential"
KEYS = {
    "mixing.name": "mixing",
    "mixing.topology": "topology",
    "mixing.outer_momentum": "options.outer_momentum",
    "optimizer.name": "optimizer",
}
"""Job key → the wrapper argument that replaces it in error messages."""


@dataclass(frozen=True, slots=True)
class Choice:
    """A synchronisation algorithm that the wrapper supports, with its topology and options."""

    name: str
    traits: Traits
    topology: Topology | None
    options: BaseModel

    @property
    def is_plain_all_reduce(self) -> bool:
        """Whether it only sums gradients, which torch.distributed can do as well."""
        options = self.options.model_dump(exclude_defaults=True)
        return self.name == "all-reduce" and options.keys() <= {"feedback"}

    def make(self, context: Context) -> Mixing:
        return registry.strategy("mixing", self.name)(context)

    def __str__(self) -> str:
        """The settings that must match across processes."""
        shape = "" if self.topology is None else type(self.topology).__qualname__
        return f"{self.name} {self.options.model_dump(exclude_defaults=True)} {shape}"

    def check_topology(self, peers: Sequence[Peer], island: Mapping[Peer, int]) -> None:
        """Raise `UserError` if the topology is invalid or does not suit the algorithm."""
        if self.topology is not None:
            topologies.check(self.topology, peers, island, push_sum=self.traits.push_sum)
            weights = partial(topologies.matrix, self.topology, peers, island)
            to = Setting(period=self.topology.period(peers, island), weights=weights)
            _refuse_unfit(self.name, self.traits, to)


def choose(
    name: str,
    topology: Chosen | Topology | None,
    options: Mapping[str, Any],
    optimizers: Sequence[torch.optim.Optimizer],
    peers: Sequence[Peer],
    *,
    averaged_inside: bool,
) -> Choice:
    """Look up and validate the algorithm `name`.

    Args:
        averaged_inside: DDP or FSDP2 averages gradients within an island before the algorithm sees them.

    Raises:
        UserError: the algorithm or an option is unknown, or incompatible with the wrapper, the optimizers or islands.
    """
    try:
        checked = registry.options("mixing", {**options, "name": name}) or registry.NoOptions()
    except ValidationError as failed:
        raise _refused("options", failed) from None
    traits = traits_of(name, checked)
    if topology is None and traits.topology:
        topology = "complete" if traits.constant_weights else DEFAULT
    to = Setting(
        loop=True,
        averaged_inside=averaged_inside,
        optimizers=[_as_in_a_job(optimizer) for optimizer in optimizers],
        topology=topology is not None,
    )
    kinds = ", ".join(type(optimizer).__name__ for optimizer in optimizers)
    _refuse_unfit(name, traits, to, topology=topology, optimizer=kinds)
    not_in_a_loop: Mapping[str, str] = getattr(checked, "not_in_a_loop", {})
    for option, why in not_in_a_loop.items():
        value = getattr(checked, option)
        raise UserError(why, key=f"options.{option}", value=value, hint="leave it out, or use it in a job")
    return Choice(name, traits, _topology(topology, peers), checked)


def _as_in_a_job(optimizer: torch.optim.Optimizer) -> tuple[str, dict[str, Any]]:
    """The optimizer's name in a job, and those of its options that may conflict with an algorithm."""
    names = {torch.optim.SGD: "sgd", torch.optim.AdamW: "adamw"}
    name = next((name for kind, name in names.items() if isinstance(optimizer, kind)), type(optimizer).__name__)
    relevant = ("momentum", "amsgrad", "maximize")
    return name, {key: group[key] for group in optimizer.param_groups for key in relevant if group.get(key)}


def _refuse_unfit(name: str, traits: Traits, to: Setting, **given: object) -> None:
    """Raise `UserError` if the algorithm is incompatible with `to`. `given` has the arguments' values, by name."""
    for reason in unfit(name, traits, to):
        key = KEYS.get(reason.key, reason.key)
        raise UserError(reason.why, key=key, value={"mixing": name, **given}.get(key), hint=reason.mend)


def _topology(asked: Chosen | Topology | None, peers: Sequence[Peer]) -> Topology | None:
    if not isinstance(asked, str | Mapping):
        return asked
    try:
        settled = topologies.settle(asked, base=Path(), peers=peers, underlay=lambda: topologies.separate(peers))
        return topologies.make(settled)
    except ValidationError as failed:
        raise _refused("topology", failed) from None


def _refused(where: str, failed: ValidationError) -> UserError:
    first = failed.errors(include_url=False)[0]
    key = ".".join((where, *map(str, first["loc"])))
    return UserError(first["msg"].removeprefix("Value error, "), key=key, value=first["input"])
