"""All devices train, and share the model's experts among them: Learning@home."""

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
"""Nothing is captured: the model itself says where it needs experts."""
spreads = True
"""A device need not hold all of them."""


class Options(registry.Options):
    least: int = Field(
        default=1,
        ge=1,
        description="Answers that a token needs of its experts before late ones are given up.",
    )
    grace: Annotated[Seconds, Field(gt=0)] = Field(
        default=1.0,
        description="For how long the others are still waited for then. Raise it if many answers are late on slow"
        " links; lower it if steps wait for a few slow devices.",
    )
    expiry: Annotated[Seconds, Field(gt=0)] = Field(
        default=10.0,
        description="Silence after which a device is asked no more, until it speaks again.",
    )
    ahead: int = Field(
        default=4,
        ge=1,
        description="Micro-batches that a device has under way at once. Raise it where answers take longer than"
        " computing; lower it if memory runs out.",
    )
    copy_every: int = Field(
        default=16,
        ge=1,
        description="Steps after which another member of an open run gets a copy of each expert, for the case that its"
        " device is lost. Raise it if copies take too much of a link.",
    )


def experts(problem: Problem, options: Options, score: Callable[[Draft], Score]) -> Draft:
    """As data-parallel, in all that is no expert.

    Raises:
        UserError: fewer samples per step than devices.
    """
    wanted = Experts(
        least=options.least,
        grace_s=options.grace,
        expiry_s=options.expiry,
        ahead=options.ahead,
        copy_every=options.copy_every,
    )
    return replace(data_parallel(problem, registry.NoOptions(), score), experts=wanted)


strategy = experts
