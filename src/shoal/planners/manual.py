"""One pipeline with the devices and cuts that the job specifies.

A list of devices in place of a single one computes its stage with tensor parallelism, as described for ``hexiscale``.
"""

from __future__ import annotations

from collections.abc import Callable

from pydantic import Field

from shoal.errors import UserError
from shoal.planners._protocol import Draft, Problem, Score
from shoal.planners.search.baseline import checked, one_route
from shoal.utils import registry, schema


class Options(registry.Options):
    devices: tuple[str | tuple[str, ...], ...] = Field(
        description="The device of each stage, in order; a device may have several stages. A list is a tensor-parallel"
        " group, whose first member also computes what cannot be divided."
    )
    cuts: tuple[str, ...] = Field(
        (), description="Names of the layers that begin a new stage, in order: one fewer than there are stages."
    )


def manual(problem: Problem, options: Options, score: Callable[[Draft], Score]) -> Draft:
    peers = problem.cluster.peers
    teams = [(own,) if isinstance(own, str) else own for own in options.devices]
    for device in (name for team in teams for name in team):
        if device not in peers:
            raise UserError("no such device", key="plan.devices", value=device, hint=schema.nearest(device, peers))
    if not all(teams):
        raise UserError("a stage without devices", key="plan.devices", hint="name one or more, or leave it out")
    if len(options.devices) != len(options.cuts) + 1:
        raise UserError(
            f"{len(options.cuts)} cuts make one stage more, and there are {len(options.devices)} devices",
            key="plan.cuts",
            hint="name a device for every stage",
        )
    return checked(problem, one_route(problem, teams, _places(problem, options.cuts)), score)


def _places(problem: Problem, cuts: tuple[str, ...]) -> list[int]:
    """The first layer index of each stage, followed by the number of layers."""
    names = [layer.name for layer in problem.graph.layers]
    places = [0]
    for cut in cuts:
        if cut not in names:
            raise UserError("no such layer", key="plan.cuts", value=cut, hint=schema.nearest(cut, names))
        if names.index(cut) <= places[-1]:
            before = "the model begins with it" if names.index(cut) == 0 else f"it is not after {names[places[-1]]!r}"
            hint = "write the cuts in the order of the layers, without the first layer"
            raise UserError(f"no stage can begin here, {before}", key="plan.cuts", value=cut, hint=hint)
        places.append(names.index(cut))
    return [*places, len(names)]


cuts_inside_layers = True
strategy = manual


def slices_weights(options: Options) -> bool:
    """Only tensor-parallel groups divide layers."""
    return any(not isinstance(own, str) and len(own) > 1 for own in options.devices)
