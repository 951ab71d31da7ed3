"""All-reduce inside each island, and gossip or another parameter-averaging algorithm between islands.

An island's devices step with its mean gradient and stay bit-identical, so the island acts as one worker, named after
its first device. `topology` connects the islands. With the default, gossip:

    X_I(t+1) = sum_J W_IJ(t) X_J(t) + d_I(X_I(t)),   d_I the local step for the mean gradient of island I

Each message leaves an island once, and its devices take turns sending, which uses all their uplinks. A step waits for
the island's slowest device. Islands have equal weight in the average, though one with more samples takes longer steps;
the evaluated model is the mean over devices. It is not for pipelines; the wrapper has its own support for islands.

Sources: Wang et al., "From Promise to Practice", ICLR 2025 (gossip between islands); Lin et al., "Don't Use Large
Mini-Batches, Use Local SGD", ICLR 2020 (hierarchical local SGD).
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any, cast

from pydantic import BaseModel, Field, ValidationError, field_validator, model_validator

from shoal.core.state import Block
from shoal.core.world import Owners, Tag
from shoal.errors import UserError
from shoal.mixing._base import BaseMixing, options_of
from shoal.mixing._protocol import Context, Mixing, Traits
from shoal.mixing.fit import Setting, traits_of, unfit
from shoal.systems.hierarchical.islands import IslandBlock, Islands
from shoal.utils import registry
from shoal.utils.registry import Chosen
from shoal.utils.units import WrongValueError


class Options(registry.Options):
    between: Chosen = Field(
        default="gossip",
        description='The algorithm between islands, with its options, such as { name = "diloco", period = 50 }. It must'
        " exchange parameters. Choose one that does so rarely if those links are slow.",
    )

    @field_validator("between")
    @classmethod
    def _is_named(cls, between: Chosen) -> Chosen:
        if not isinstance(between, str) and not isinstance(between.get("name"), str):
            raise WrongValueError("names no algorithm", 'write between = { name = "diloco", period = 50 }')
        return between

    @model_validator(mode="after")
    def _fits(self) -> Options:
        name, _ = registry.split(self.between)
        try:
            reasons = unfit(name, traits_of(name, None), Setting(islands=True))
        except UserError as error:
            raise WrongValueError(error.problem, error.hint or "", key="between") from error
        for reason in reasons:
            raise WrongValueError(f"{name} cannot mix islands: {reason.why}", reason.mend, key="between")
        try:
            self.of_between()
        except ValidationError as failed:
            first = failed.errors()[0]
            where = ".".join(str(part) for part in first["loc"])
            raise WrongValueError(
                f"{name}: {where}: {first['msg']}", "see `shoal list mixing`", key="between"
            ) from None
        return self

    def of_between(self) -> BaseModel:
        """The options of the algorithm between islands."""
        return registry.options("mixing", self.between) or registry.NoOptions()


class Hierarchical(BaseMixing):
    """Sums gradients within the island, then delegates to the `between` algorithm, which runs in `Islands`."""

    traits = Traits(topology=True, islands=True)

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        options = options_of(context, Options)
        owners = context.blocks[0].owners if context.blocks else Owners(0, context.world.peers)
        islands = Islands(context.world, owners)
        self._team = islands.team.members
        self._order = [block.key for block in context.blocks]
        self._seen = {block.key: cast(Block, IslandBlock(block, islands.owners)) for block in context.blocks}
        name, _ = registry.split(options.between)
        inner = replace(context, world=islands, blocks=[*self._seen.values()], options=options.of_between())
        self._between: Mixing = registry.strategy("mixing", name)(inner)
        self.traits = traits(options)

    async def begin(self, t: int) -> int | None:
        return await self._between.begin(t)

    async def update(self, block: Block, t: int) -> None:
        if len(self._team) > 1:
            tag = Tag("reduce", t, block.key)
            nbytes = block.wire_nbytes
            await self.world.collective("sum", block.wire, self._team, tag, nbytes=nbytes, order=self._order)
        await self._between.update(self._seen[block.key], t)

    async def end(self, t: int) -> None:
        await self._between.end(t)

    async def settle(self) -> None:
        await self._between.settle()

    async def leave(self) -> None:
        await self._between.leave()


def traits(options: Any) -> Traits:
    """The traits of the algorithm between islands, without support for the wrapper or elastic runs."""
    options = options if isinstance(options, Options) else Options()
    name, _ = registry.split(options.between)
    return replace(traits_of(name, options.of_between()), islands=True, lends=False, hides=False, reforms=False)


def rhythm(options: Options) -> tuple[int, int]:
    name, _ = registry.split(options.between)
    find = getattr(registry.load("mixing", name), "rhythm", None)
    return (0, 1) if find is None else find(options.of_between())


kind = "mixing"
strategy = Hierarchical
