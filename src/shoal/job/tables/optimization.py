"""The tables that define a step of the optimizer: ``[batch]``, ``[optimizer]`` and ``[schedule]``."""

from __future__ import annotations

from typing import Annotated, Any, Literal

from pydantic import Field, model_validator

from shoal.job.tables.base import StrategyTable, Table
from shoal.utils import limits
from shoal.utils.units import Seconds, WrongValueError


def _micro(before: dict[str, Any]) -> int:
    return min(8, before.get("size", 8))


class Batch(Table):
    """Batch sizes. Each worker computes its share of `size` in micro-batches of `micro`."""

    size: int = Field(
        default=32, ge=1, le=limits.BATCH, description="Global batch size: samples per step, summed over all workers."
    )
    adjustable: bool = Field(
        default=False,
        description="Let three or more machines of an elastic run take up to 16 times `size` samples at once."
        " `shoal finetune` sets it if it has chosen the size. --set batch.size turns it off.",
    )
    micro: int = Field(
        default_factory=_micro,
        ge=1,
        description="Samples per micro-batch (default: 8, or size if that is less). Lower it if memory runs out;"
        " raise it if the device is underused. It does not change the result of a step.",
    )
    drop_after: Annotated[Seconds, Field(gt=0)] | Literal["auto"] | None = Field(
        default=None,
        examples=["2 s"],
        description="Compute time per step after which a worker skips its remaining micro-batches, whose gradients"
        ' count as zero (DropCompute). "auto" chooses it from measured steps. Set it if workers are occasionally slow.',
    )
    adapt_every: int = Field(
        default=0,
        ge=0,
        description="Steps between rebalancing the workers' shares of the batch by measured compute time (OmniLearn);"
        " 0 keeps the planned shares. Set it if machines are slower than planned or change speed.",
    )

    @model_validator(mode="after")
    def _adapting_fits(self) -> Batch:
        if self.adapt_every and self.drop_after is not None:
            problem = "skipped micro-batches would make a slow worker look fast"
            raise WrongValueError(problem, "write adapt_every or drop_after, not both", key="adapt_every")
        return self

    @model_validator(mode="after")
    def _micro_fits(self) -> Batch:
        if self.micro > self.size:
            raise WrongValueError(
                f"a micro-batch cannot hold more samples than a step ({self.size})",
                f"write {self.size} or less",
                key="micro",
            )
        return self


class Optim(StrategyTable):
    """The optimizer on each worker. Its options (betas, accumulation, …) go in the same table."""

    name: str = Field(
        default="adamw", min_length=1, description="The optimizer: one of `shoal list optim`, or torch.optim:NAME."
    )
    lr: float = Field(
        default=1e-3,
        gt=0,
        description="Peak learning rate. Lower it if the loss spikes or becomes NaN; raise it if learning is slow.",
    )
    weight_decay: float = Field(
        default=0.0, ge=0, description="Weight decay. It applies to matrices, not to biases, norms or other vectors."
    )
    clip: float | None = Field(
        default=None,
        gt=0,
        examples=[1.0],
        description="Clip gradients to this global norm. Set it if the loss spikes at single steps.",
    )


class Schedule(Table):
    """The learning-rate schedule."""

    name: Literal["constant", "linear", "cosine"] = Field(default="cosine", description="Decay after the warm-up.")
    warmup: int = Field(
        default=0,
        ge=0,
        description="Warm-up steps, over which the learning rate rises to its peak. Raise it if the first steps"
        " diverge. A run shorter than this never reaches the peak.",
    )
    decay: float = Field(
        default=1.0,
        gt=0,
        le=1,
        description="The fraction of the steps after the warm-up over which the rate falls. Before them it stays at its"
        " peak.",
    )
    floor: float = Field(
        default=0.1, ge=0, le=1, description='Final learning rate, as a fraction of the peak. Ignored by "constant".'
    )
