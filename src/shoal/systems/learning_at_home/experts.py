"""Learning@home: distribute a model's experts among the devices; all other layers are data parallel.

Devices hold experts in proportion to their speed. The batch needs at least one sample per device.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Annotated

from pydantic import Field

from shoal.core.plan import Experts
from shoal.planners._protocol import Draft, Problem, Score
from shoal.planners.data_parallel import data_parallel
from shoal.utils import registry
from shoal.utils.units import Seconds

whole = True
"""No graph is captured: the model itself declares where it calls experts."""
spreads = True
"""A device need not hold all experts."""


class Options(registry.Options):
    least: int = Field(
        default=1,
        ge=1,
        description="Expert responses that a token needs before late ones may be dropped.",
    )
    grace: Annotated[Seconds, Field(gt=0)] = Field(
        default=1.0,
        description="How long to wait for the remaining responses after that. Raise it if many responses are late on"
        " slow links; lower it if steps wait for a few slow devices.",
    )
    expiry: Annotated[Seconds, Field(gt=0)] = Field(
        default=10.0,
        description="Time without a response after which a device is skipped until it responds again.",
    )
    ahead: int = Field(
        default=4,
        ge=1,
        description="Micro-batches in flight on each device. Raise it if responses take longer than computing; lower"
        " it if memory runs out.",
    )
    copy_every: int = Field(
        default=16,
        ge=1,
        description="Steps between backups of each expert to another member of an elastic run. Raise it if backups"
        " take too much bandwidth.",
    )


def experts(problem: Problem, options: Options, score: Callable[[Draft], Score]) -> Draft:
    wanted = Experts(
        least=options.least,
        grace_s=options.grace,
        expiry_s=options.expiry,
        ahead=options.ahead,
        copy_every=options.copy_every,
    )
    return replace(data_parallel(problem, registry.NoOptions(), score), experts=wanted)


kind = "planners"
strategy = experts
