"""The tables that place a model on its devices and links: ``[plan]``, ``[memory]`` and ``[compress]``."""

from __future__ import annotations

from typing import Any, Literal

from pydantic import Field, model_validator

from shoal.job.tables.base import AUTO, StrategyTable
from shoal.utils.units import Seconds, WrongValueError


class Planning(StrategyTable):
    """How the model and the batch are divided among devices. The planner's options go in the same table."""

    name: str = Field(
        default="data-parallel",
        min_length=1,
        description='The planner: one of `shoal list planners`. "data-parallel" puts the whole model on every device.'
        " The others can split it into pipeline stages, for models that fit on no single device and for slow links."
        ' For the shortest time to a loss on a cluster, write "auto", and mixing.policy = "fastest".',
    )
    schedule: str = Field(
        default="1f1b",
        min_length=1,
        description="Pipeline schedule, which orders the micro-batches: one of `shoal list schedule`.",
    )
    whole_replicas: bool | None = Field(
        default=None,
        examples=[True],
        description='Written into a run\'s job if mixing.policy has chosen not to cut the model. "auto" then chooses'
        " only the devices and their shares, as long as the model fits into several.",
    )
    objective: Literal["time", "dollars"] = Field(
        default="time",
        description="What mixing.policy minimises for a data-parallel job: the time to a loss, or its cost at the"
        " cluster file's prices. An elastic run minimises time.",
    )
    layers: list[str] | None = Field(
        default=None,
        min_length=1,
        examples=[["embed", "blocks.*", "head"]],
        description="Names of the modules that the model applies in sequence; * is a wildcard. Set it if the model"
        " cannot be captured as a graph; it is then split only between these modules.",
    )
    execution: Literal["auto", "modules", "graph"] = Field(
        default="auto",
        description='How pipeline stages run. "modules" runs the model\'s own code at any sequence length and splits'
        ' between layers. "graph" runs a captured operator graph, which can also be split inside layers. "auto" uses'
        " modules wherever the split allows.",
    )
    transfer_order: Literal["fifo", "smallest-bottleneck", "critical-path", "learned"] | None = Field(
        default=None,
        examples=["critical-path"],
        description="Coflow scheduling: a worker holds back activations and gradients while it sends more urgent ones,"
        " ranked by this policy. By default all are sent at once and share the links. It can help where a worker's"
        " uplink is the bottleneck; results do not depend on the policy.",
    )
    queue: int = Field(
        default=8,
        ge=1,
        description="With model.local: micro-batches that may queue for the next device. Raise it if devices idle"
        " behind high-latency links; lower it if memory runs out.",
    )
    recompute: bool = Field(
        default=False,
        description="Activation checkpointing: recompute activations in the backward pass. Set it if memory runs out.",
    )
    compile: Literal["never", "auto", "always"] = Field(
        default="never",
        description="Whether each worker compiles the model's repeated blocks, with `fuse_backend`, as it loads."
        ' "auto" does so on a CUDA card, if the run is long enough to repay `fuse_time`. Blocks that cannot be'
        " compiled, or whose results differ from the eager ones, run uncompiled after a notice.",
    )
    fuse: list[str] | Literal["auto"] | None = Field(
        default=None,
        examples=[["blocks.*"]],
        description="Operator fusion, for data-parallel plans: names of modules to compile with torch.compile; * is a"
        ' wildcard. "auto" chooses among the repeated blocks, together with mixing.bucket = "auto", and compiles none'
        " if the run is too short to repay it.",
    )
    fuse_backend: Literal["inductor", "aot_eager", "eager"] = Field(
        default="inductor",
        description='The backend of torch.compile. "inductor" needs a C++ compiler; the others are for debugging.',
    )
    fuse_gain: float = Field(
        default=0.045,
        ge=0,
        lt=1,
        description="The share of a compiled module's time that planning expects to save. `shoal plan --measure`"
        " measures it and `fuse_time` for plan.profile. The default is that of a small GPT on a CPU.",
    )
    fuse_time: Seconds = Field(
        default=60.0, ge=0, description="The time that planning allows for compiling one kind of module."
    )
    profile: str | None = Field(
        default=None,
        min_length=1,
        examples=["profile.json"],
        description="File of layer timings from `shoal plan --measure`, relative to the job's folder. Planning and"
        " simulation use it instead of estimates. Set it if steps take longer than predicted.",
    )

    @model_validator(mode="after")
    def _compiles_in_one_way(self) -> Planning:
        if self.fuse and self.compile != "never":
            raise WrongValueError("plan.compile already compiles the blocks", 'write compile = "never"', key="fuse")
        return self


class Keep(StrategyTable):
    """Offloading of parameters and activations. The strategy's options go in the same table."""

    name: str = Field(
        default=AUTO,
        min_length=1,
        description='The offloading strategy: one of `shoal list memory`, or "auto" for the fastest that fits on the'
        ' devices. Name one if memory runs out with "auto".',
    )

    @model_validator(mode="after")
    def _auto_has_no_options(self) -> Keep:
        for key in self.extra if self.name == AUTO else ():
            raise WrongValueError('"auto" takes no options', 'name a strategy, as in name = "window"', key=key)
        return self


class Compression(StrategyTable):
    """Compression of activations and their gradients between stages. The codec's options go in the same table."""

    name: str = Field(
        default="none",
        min_length=1,
        examples=["none"],
        description='The codec: one of `shoal list compress`. "none" is lossless. "auto", the default with'
        ' model.pretrained, uses "rotated" on links that are slow compared with the computation, and "none" elsewhere.'
        ' If it is not set, mixing.policy = "fastest" chooses it for plan.name = "auto".',
    )
    compact: bool = Field(
        default=False,
        description='For name = "auto": send about four bits per activation on slow links, or more if the loss suffers,'
        " also in evaluations. A pool then rounds checkpoints that take long to copy. Pools turn it on by default.",
    )
    gradients: str | None = Field(
        default=None,
        min_length=1,
        examples=["int4/64/random"],
        description="A separate codec for gradients, with its options after slashes (default: the activations' codec)."
        ' Under top-k, gradients return at the elements that were sent; "top-k" selects their own largest instead.',
    )
    select: Literal["token", "micro-batch"] = Field(
        default="token",
        description='For name = "top-k": "token" keeps equally many elements of each token, or of each image in a'
        ' convolutional network. "micro-batch" keeps the largest of the whole message, and may drop whole tokens.',
    )
    both_losses: bool = Field(
        default=True,
        description="With a lossy codec, repeat each evaluation through it, and report both held-out losses. Turn it"
        " off if evaluations take too long. It has no effect with `compact`.",
    )
    tensor_parallel: str | None = Field(
        default=None,
        min_length=1,
        examples=["zstd"],
        description="A codec for the inputs and partial sums within tensor-parallel groups (default: none). Planning"
        " assumes that they are uncompressed.",
    )
    policy: Literal["uniform", "adaptive"] = Field(
        default="uniform",
        description='"uniform" uses one codec on all links. "adaptive" compresses slower links more, with "top-k" or,'
        ' for model.pretrained, "rotated". With top-k, `values = "int8"` loses far less for the same number of bytes.',
    )
    factor: float = Field(
        default=4.0,
        ge=1,
        description='For policy = "adaptive": compression ratio on the slowest link. At 4, top-k keeps 22 % of the'
        ' elements, or 86 % with `values = "int8"`. At 100 a model learns much more slowly. That FusionLLM used 100'
        " is recalled, not confirmed.",
    )
    every: int = Field(
        default=0,
        ge=0,
        description='For policy = "adaptive": steps between adjusting the ratios to measured link speeds; 0 keeps the'
        " planned ratios. A run that adjusts them depends on timing and cannot be replayed.",
    )

    @model_validator(mode="before")
    @classmethod
    def _adaptive_defaults_to_top_k(cls, data: Any) -> Any:
        adaptive = isinstance(data, dict) and data.get("policy") == "adaptive"
        return {"name": "top-k", **data} if adaptive else data

    @property
    def is_compact(self) -> bool:
        """Whether `compact` applies. A job that names its codec gets only that."""
        return self.compact and self.name == AUTO

    @property
    def selects_per_token(self) -> bool:
        return self.name == "top-k" and self.select == "token"

    @property
    def selects_gradients(self) -> bool:
        """Whether gradients get a top-k of their own, with the codec of their link's activations."""
        return self.name == self.gradients == "top-k"

    @model_validator(mode="after")
    def _policy_fits(self) -> Compression:
        if self.policy == "adaptive" and self.name not in ("top-k", "rotated"):
            raise WrongValueError(
                f'policy = "adaptive" needs top-k or rotated, not {self.name}', "leave the key out", key="name"
            )
        for key in ("ratio", "bits"):
            if self.policy == "adaptive" and key in self.extra:
                raise WrongValueError("the policy chooses it", "write factor instead", key=key)
        for key in self.extra if self.name == AUTO else ():
            raise WrongValueError('"auto" takes no options', "name the codec in compress.name", key=key)
        other_codec = self.gradients is not None and not self.selects_gradients
        if other_codec and self.name == "top-k":
            problem = "under top-k, gradients have the ratio and the encoding of their link's activations"
            raise WrongValueError(problem, 'leave it out, or write "top-k"', key="gradients")
        if other_codec and self.policy == "adaptive":
            raise WrongValueError("the policy chooses it", "leave it out", key="gradients")
        if self.every and self.policy != "adaptive":
            raise WrongValueError("nothing to adapt", 'write policy = "adaptive"', key="every")
        return self
