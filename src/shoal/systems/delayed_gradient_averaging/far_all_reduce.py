"""All-reduce for distant machines: 4-bit gradients, with the sums that would stall a step applied one step late.

It is `delayed-gradient-averaging` for the first layers, as few as the links allow, and `all-reduce` for the rest. If
the codec is fast enough, a step takes little longer than its computation and learns almost as much as with all-reduce.

Whole buckets are delayed, so set a `bucket` much smaller than the model, such as ``"256 KiB"``. Link speeds come only
from the cluster file; without one, nothing is delayed. It is not for pipelines or `shoal host`.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Annotated, Literal

from pydantic import Field

from shoal.mixing._base import options_of
from shoal.mixing._encoding import CodecName
from shoal.mixing._protocol import Context
from shoal.systems.delayed_gradient_averaging import delayed_gradient_averaging as delayed


class Options(delayed.Options):
    codec: CodecName = Field(default="int4", description="Codec for gradients: one of `shoal list compress`.")
    late: Annotated[float, Field(ge=0, le=1)] | Literal["auto"] = Field(
        default="auto",
        description='Share of the parameters whose mean gradients are applied one step late. "auto" takes the smallest'
        " share that keeps steps within 6 % of their compute time, or all if none does; `shoal plan --json` shows it."
        " Lower it if the loss suffers.",
    )


class FarAllReduce(delayed.DelayedGradientAveraging):
    """`DelayedGradientAveraging` with other defaults."""

    def __init__(self, context: Context) -> None:
        super().__init__(replace(context, options=options_of(context, Options)))


kind = "mixing"
strategy = FarAllReduce
