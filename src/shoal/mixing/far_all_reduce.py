"""All-reduce for machines that are far apart: in four bits, and what a step would wait for comes a step late.

It is `delayed-gradient-averaging` for as small a part of the model as the links allow, and `all-reduce` for the rest.
So a step takes little longer than computing alone, and learns almost what a step of all-reduce does.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Annotated, Literal

from pydantic import Field

from shoal.mixing import delayed_gradient_averaging as delayed
from shoal.mixing._base import chosen
from shoal.mixing._encoding import CodecName
from shoal.mixing._protocol import Context


class Options(delayed.Options):
    codec: CodecName = Field(
        default="int4", description="The codec of what workers send each other: one of `shoal list compress`."
    )
    late: Annotated[float, Field(ge=0, le=1)] | Literal["auto"] = Field(
        default="auto",
        description='The share of the parameters whose mean gradients come a step late. "auto": as much as the links of'
        " the cluster file ask for. Lower it if the loss suffers.",
    )


class FarAllReduce(delayed.DelayedGradientAveraging):
    """With other defaults."""

    def __init__(self, context: Context) -> None:
        super().__init__(replace(context, options=chosen(context, Options)))


strategy = FarAllReduce
