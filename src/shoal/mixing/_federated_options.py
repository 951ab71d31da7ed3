"""The options of `shoal.mixing.federated` and of the algorithms that are built on it."""

from __future__ import annotations

from typing import Literal, Self

from pydantic import Field, model_validator

from shoal.compress import parse
from shoal.mixing._encoding import LARGE, CodecName, FeedbackOptions
from shoal.utils import registry
from shoal.utils.units import Seconds, WrongValueError

ADAM_LR = 0.01
PLAIN_UPDATES = "write mixing.secure=false, which shows each update to the aggregator"
"""The hint for a setting that secure aggregation excludes."""


class Privacy(registry.Options):
    """Client-level differential privacy."""

    clip: float = Field(gt=0, allow_inf_nan=False, description="The largest L2 norm of a member's update.")
    noise: float = Field(
        gt=0, allow_inf_nan=False, description="The noise multiplier: the noise's standard deviation over `clip`."
    )
    epsilon: float = Field(gt=0, allow_inf_nan=False, description="The ε that no member exceeds.")
    delta: float = Field(default=1e-5, gt=0, lt=1, description="The δ at which ε is computed.")


class Options(FeedbackOptions):
    period: int = Field(default=20, ge=1, description="Local steps per round. The run's last step also ends a round.")
    clients: int | None = Field(
        default=None, ge=1, description="Members that are sampled to train in each round (default: all)."
    )
    min_clients: int | None = Field(
        default=None,
        ge=1,
        description="A round with fewer updates is skipped (default: 1; 2 with `secure`).",
    )
    proximal: float = Field(
        default=0.0,
        ge=0,
        allow_inf_nan=False,
        description="FedProx's μ: pulls local models towards the global one. Raise it if members' data differ widely.",
    )
    server: Literal["sgd", "adam"] = Field(
        default="sgd", description='The optimizer that applies the mean update: "sgd" is FedAvg, "adam" is FedAdam.'
    )
    server_lr: float | None = Field(
        default=None,
        gt=0,
        allow_inf_nan=False,
        description=f'Its learning rate (default: 1 for "sgd", {ADAM_LR} for "adam").',
    )
    server_beta1: float = Field(default=0.9, ge=0, lt=1, description="FedAdam's decay of the first moment.")
    server_beta2: float = Field(default=0.99, ge=0, lt=1, description="FedAdam's decay of the second moment.")
    server_tau: float = Field(default=1e-3, gt=0, description="FedAdam's τ; the smaller, the more adaptive.")
    state: Literal["keep", "reset"] = Field(
        default="keep", description="What happens to a member's optimizer state at the end of a round."
    )
    personal: tuple[str, ...] = Field(
        default=(), description='Patterns of parameters that never leave their member, such as "head.*".'
    )
    broadcast_codec: CodecName = Field(
        default="none", description="Codec for the mean update that the aggregator sends; `codec` is for the members'."
    )
    secure: bool = Field(
        default=False,
        description="Sum the updates with SecAgg+, so that no member sees another's update. A hosted run with"
        " `data.private` does so unless this is set to false.",
    )
    secure_bound: float = Field(
        default=8.0,
        gt=0,
        allow_inf_nan=False,
        description="The range of a secure sum, which has 2³⁰ levels. It is doubled until a round's updates fit.",
    )
    secure_timeout: Seconds = Field(
        default=120.0,
        gt=0,
        description="How long each exchange of a secure round waits for a member. The time that all uploads take at"
        " 5 Mbit/s is added.",
    )
    privacy: Privacy | None = Field(
        default=None,
        description="Client-level differential privacy: a table with `clip` (the largest norm of an update), `noise`"
        " (the noise multiplier), `epsilon` (each member's budget) and `delta` (default: 1e-5).",
    )

    @model_validator(mode="after")
    def _fits(self) -> Self:
        if parse(self.broadcast_codec).contraction(LARGE) <= 0:
            why = f"error feedback would diverge with {self.broadcast_codec}, which does not shrink the error"
            raise WrongValueError(why, 'write "int8"', key="broadcast_codec")
        if self.secure and not parse(self.codec).lossless:
            why = "a masked update looks random, so secure aggregation cannot compress it"
            raise WrongValueError(why, f"use mixing.broadcast_codec instead, or {PLAIN_UPDATES}", key="codec")
        if self.secure and self.fewest < 2:
            hint = f"write at least 2, or {PLAIN_UPDATES}"
            raise WrongValueError("the sum of one update is that update", hint, key="min_clients")
        if self.clients is not None and self.clients < self.fewest:
            why = f"every round would be skipped, since it needs {self.fewest} updates"
            other_way = "" if self.min_clients else f", or {PLAIN_UPDATES}"
            raise WrongValueError(why, f"write at least {self.fewest}{other_way}", key="clients")
        return self

    @property
    def fewest(self) -> int:
        return self.min_clients or (2 if self.secure else 1)

    @property
    def lr(self) -> float:
        return self.server_lr or (ADAM_LR if self.server == "adam" else 1.0)
