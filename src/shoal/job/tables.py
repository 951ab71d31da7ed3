"""The tables of a job file. The descriptions of the keys are what ``shoal init`` writes as comments."""

from __future__ import annotations

from typing import Annotated, Any, Literal

from pydantic import BaseModel, ConfigDict, Discriminator, Field, Tag, field_validator, model_validator

from shoal.utils import registry
from shoal.utils.registry import Chosen
from shoal.utils.units import ByteCount, Seconds, Share, WrongValueError

AUTO = "auto"
"""What is chosen when the run is planned: the mixing by prediction, and where things are kept by what fits."""

ATTRIBUTE = r"^[A-Za-z_][\w.]*:[A-Za-z_][\w.]*$"
"""``package.module:callable``."""


class Table(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True, strict=True, allow_inf_nan=False)


class _Strategy(BaseModel):
    """A table whose own keys are known here and whose other keys belong to the strategy it names."""

    model_config = ConfigDict(extra="allow", frozen=True, strict=True, allow_inf_nan=False)
    name: str

    @property
    def extra(self) -> dict[str, Any]:
        """The keys that belong to the strategy, as they stand in the file."""
        return dict(self.model_extra or {})

    @property
    def chosen(self) -> Chosen:
        """The strategy with its options."""
        return {"name": self.name, **self.extra}


def _micro(before: dict[str, Any]) -> int:
    return min(8, before.get("size", 8))


class Batch(Table):
    """How many samples make a step. Each worker computes its share of `size` in micro-batches of `micro`."""

    size: int = Field(default=32, ge=1, description="Samples per step, over all workers together.")
    micro: int = Field(
        default_factory=_micro,
        ge=1,
        description="Samples per micro-batch (default: 8, or size if that is less). Lower it if memory runs out;"
        " raise it if the device is not kept busy. The result of a step does not depend on it.",
    )
    drop_after: Annotated[Seconds, Field(gt=0)] | Literal["auto"] | None = Field(
        default=None,
        examples=["2 s"],
        description="A worker that has computed for so long in a step leaves out its other micro-batches; their"
        ' gradient counts as zero (DropCompute). "auto" measures some steps and chooses. Set it if workers are slow now'
        " and then.",
    )
    adapt_every: int = Field(
        default=0,
        ge=0,
        description="Steps between two looks at how long the workers compute, after which slow ones get fewer of the"
        " samples (OmniLearn); 0: keep to the plan's shares. Set it if machines are slower than planned, or become so.",
    )

    @model_validator(mode="after")
    def _adapting_fits(self) -> Batch:
        if self.adapt_every and self.drop_after is not None:
            problem = "what is left out would count as speed"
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


class Optim(_Strategy):
    """The local optimizer that the mixing calls. Its own options (betas, accumulation, …) stand in the same table."""

    name: str = Field(default="adamw", min_length=1, description="One of `shoal list optim`, or torch.optim:NAME.")
    lr: float = Field(
        default=1e-3,
        gt=0,
        description="Peak learning rate. Lower it if the loss jumps or is NaN; raise it if it crawls.",
    )
    weight_decay: float = Field(
        default=0.0, ge=0, description="Weight decay of matrices (biases, norms and other vectors go without)."
    )
    clip: float | None = Field(
        default=None,
        gt=0,
        examples=[1.0],
        description="Clip the gradient to this global norm. Set it if single steps throw the loss up.",
    )


class Schedule(Table):
    """The learning rate over the steps."""

    name: Literal["constant", "linear", "cosine"] = Field(default="cosine", description="Its shape after the warm-up.")
    warmup: int = Field(
        default=0,
        ge=0,
        description="Steps over which it rises to its peak. Raise it if the first steps diverge. "
        "A shorter run ends before the peak.",
    )
    floor: float = Field(
        default=0.1, ge=0, le=1, description='Where it ends, as a share of its peak ("constant" has no floor).'
    )


class _Mixing(_Strategy):
    topology: str | dict[str, Any] | None = Field(
        default=None,
        examples=["one-peer-exponential"],
        description="Who talks to whom, for mixings that need it: one of `shoal list topology`, or a table with its"
        " name and its own options.",
    )

    @field_validator("topology", mode="before")
    @classmethod
    def _topology_is_named(cls, raw: Any) -> Any:
        name = raw.get("name") if isinstance(raw, dict) else raw
        if raw is not None and not isinstance(name, str):
            raise WrongValueError("names no topology", 'write topology = "ring", or { name = "base-k-plus-1", k = 2 }')
        return raw


class Group(_Mixing):
    """Parameters that have a mixing of their own, with its own options."""

    parameters: str = Field(min_length=1)

    @model_validator(mode="after")
    def _is_one_mixing(self) -> Group:
        if self.name == AUTO:
            raise WrongValueError("only that of the other parameters is chosen", "name one", key="name")
        for key in {"bucket", "group"} & self.extra.keys():
            raise WrongValueError("this is said once for all parameters", "write it into [mixing]", key=key)
        return self


USUAL_BUCKET = 4 * 1024**2
_Size = Annotated[ByteCount, Field(gt=0)]


def _kind_of_bucket(raw: Any) -> str:
    return "sizes" if isinstance(raw, list) else AUTO if raw == AUTO else "size"


class Mix(_Mixing):
    """How the workers agree. The mixing's own options stand in the same table."""

    name: str = Field(
        default="all-reduce",
        min_length=1,
        examples=["all-reduce"],
        description='One of `shoal list mixing`, or "auto": what `shoal plan --compare` finds best for plan.objective.'
        ' Where it is left out, `shoal host` takes "adaptive".',
    )
    bucket: (
        Annotated[_Size, Tag("size")]
        | Annotated[list[_Size], Field(min_length=1), Tag("sizes")]
        | Annotated[Literal["auto"], Tag("auto")]
    ) = Field(
        default=USUAL_BUCKET,
        discriminator=Discriminator(_kind_of_bucket),
        description="Parameters that are sent together. Lower it if communication starts too late to hide behind the"
        " backward pass; raise it if latency dominates (many small messages). A list has a size for each block, in the"
        ' order in which they begin, the last for all others. "auto": the list that is predicted to be fastest.',
    )
    group: list[Group] | None = Field(
        default=None,
        min_length=1,
        examples=[[{"parameters": "embed.*", "name": "all-reduce"}]],
        description="Parameters with a mixing of their own, by their names in the model; * stands for any part of a"
        " name. Each has a name, a topology and options as here; the first that fits a parameter counts.",
    )

    @property
    def bucket_bytes(self) -> int | list[int]:
        """The size of blocks, or of each; the usual one where nobody has looked for the best yet."""
        return USUAL_BUCKET if self.bucket == AUTO else self.bucket


class Planning(_Strategy):
    """Who computes what. The planner's own options stand in the same table."""

    name: str = Field(
        default="data-parallel",
        min_length=1,
        description='One of `shoal list planners`. "data-parallel": every device holds the whole model; the others cut'
        " it into stages, for models that no device can hold and for slow links.",
    )
    schedule: str = Field(
        default="1f1b",
        min_length=1,
        description="The order of micro-batches in a pipeline: one of `shoal list schedule`.",
    )
    objective: Literal["time", "dollars"] = Field(
        default="time",
        description='What mixing.name = "auto" makes least: the time of a step, or its price by the cluster file.',
    )
    layers: list[str] | None = Field(
        default=None,
        min_length=1,
        examples=[["embed", "blocks.*", "head"]],
        description="The modules that the model applies in a row, by their names in it; * stands for a part of a name."
        " For models that cannot be captured as a graph: they are then cut between these modules only.",
    )
    execution: Literal["auto", "modules", "graph"] = Field(
        default="auto",
        description='How stages run. "modules": the model\'s own code, for any sequence length; cuts fall between'
        ' layers. "graph": a captured operator graph, which can be cut inside layers too. "auto": modules wherever the'
        " cuts allow.",
    )
    queue: int = Field(
        default=8,
        ge=1,
        description="Micro-batches that may wait for the next device where parts of the model learn by losses of their"
        " own (model.local). Raise it if devices wait behind links of high latency; lower it if memory runs out.",
    )
    recompute: bool = Field(
        default=False,
        description="Compute activations a second time instead of keeping them. Set it if memory runs out.",
    )
    profile: str | None = Field(
        default=None,
        min_length=1,
        examples=["profile.json"],
        description="What `shoal plan --measure` has measured, relative to the job's folder: plans and rehearsals go by"
        " it. Set it if steps take longer than planned.",
    )


class Keep(_Strategy):
    """Where parameters and activations are between their uses. The options of what is named stand in the same table."""

    name: str = Field(
        default=AUTO,
        min_length=1,
        description='One of `shoal list memory`, or "auto": what fits on the devices and is fastest. Name one if memory'
        " runs out all the same.",
    )

    @model_validator(mode="after")
    def _auto_has_no_options(self) -> Keep:
        for key in self.extra if self.name == AUTO else ():
            raise WrongValueError("an option of what?", 'name it, as in name = "window"', key=key)
        return self


class Compression(_Strategy):
    """How activations and their gradients travel between stages. The codec's own options stand in the same table."""

    name: str = Field(
        default="none",
        min_length=1,
        description='One of `shoal list compress`. "none" sends them exactly. "auto", the default with'
        ' model.pretrained: "rotated" on links that are slow compared with the computation, exact on the others.',
    )
    gradients: str | None = Field(
        default=None,
        min_length=1,
        examples=["int4/64/random"],
        description="The codec of the gradients that come back, its options behind its name (default: that of the"
        " values).",
    )
    policy: Literal["uniform", "adaptive"] = Field(
        default="uniform",
        description='"uniform": the same on all links; "adaptive": the slower a link, the more it is compressed, by'
        ' "top-k" or, with model.pretrained, by "rotated". With top-k, `values = "int8"` loses far less at the same'
        " bytes.",
    )
    factor: float = Field(
        default=100.0,
        ge=1,
        description='For policy = "adaptive": how many times fewer bytes on the slowest link. Lower it if the loss'
        " suffers.",
    )
    every: int = Field(
        default=0,
        ge=0,
        description='For policy = "adaptive": steps between two looks at how slow the links proved to be; 0: keep to'
        " the plan. With it, a run depends on measured times and cannot be replayed.",
    )

    @model_validator(mode="before")
    @classmethod
    def _adaptive_is_of_top_k(cls, data: Any) -> Any:
        adaptive = isinstance(data, dict) and data.get("policy") == "adaptive"
        return {"name": "top-k", **data} if adaptive else data

    @model_validator(mode="after")
    def _policy_fits(self) -> Compression:
        if self.policy == "adaptive" and self.name not in ("top-k", "rotated"):
            raise WrongValueError(
                f'policy = "adaptive" is made of top-k or rotated, not of {self.name}', "leave the key out", key="name"
            )
        for key in ("ratio", "bits"):
            if self.policy == "adaptive" and key in self.extra:
                raise WrongValueError("the policy chooses it", "write factor instead", key=key)
        for key in self.extra if self.name == AUTO else ():
            raise WrongValueError("an option of which codec?", "name the codec in compress.name", key=key)
        if self.gradients is not None and self.name == "top-k":
            problem = "a gradient comes back at the elements that were sent"
            raise WrongValueError(problem, "leave it out, or name another codec", key="gradients")
        if self.gradients is not None and self.policy == "adaptive":
            raise WrongValueError("the policy chooses it", "leave it out", key="gradients")
        if self.every and self.policy != "adaptive":
            raise WrongValueError("nothing to adapt", 'write policy = "adaptive"', key="every")
        return self


class Run(Table):
    """The course of a run."""

    steps: int = Field(default=100, ge=1, description="Steps to train.")
    seed: int = Field(default=0, ge=0, description="Decides everything random: weights, order of the data, dropout.")
    precision: Literal["float32", "bfloat16", "float64"] = Field(
        default="float32",
        description='"bfloat16" keeps float32 parameters and computes under autocast. A pretrained model gets it by'
        " default where all devices have it natively.",
    )
    threads: int | None = Field(
        default=None,
        ge=1,
        examples=[2],
        description="CPU threads per worker (default: the cores, divided by the workers on the machine)."
        " Set it if results must be equal to the bit on different machines.",
    )
    collective: Literal["ring", "engine"] = Field(
        default="ring",
        description='"ring": messages, equal to the bit in every world; "engine": that of torch.distributed, for GPUs.',
    )
    transport: str = Field(
        default="streams", min_length=1, description="How bytes travel: one of `shoal list transport`."
    )
    on_failure: Literal["stop", "continue"] = Field(
        default="stop",
        description='What `shoal train` does when a worker fails. "continue": the others share its samples and finish.',
    )
    log_every: int = Field(default=10, ge=1, description="Steps between two lines of progress.")
    eval_every: int = Field(
        default=0, ge=0, description="Steps between two evaluations on held-out data; 0: only at the end."
    )
    eval_batches: int = Field(
        default=8, ge=1, description="Micro-batches per evaluation. Raise it if the figures are noisy."
    )
    checkpoint_interval: Seconds = Field(
        default=600.0,
        ge=0,
        description='Time between two checkpoints; "0 s": none but at the end, and when it is stopped. Lower it if'
        " machines are often lost. Where only checkpoint_every is given, that alone counts.",
    )
    checkpoint_every: int = Field(default=0, ge=0, description="Steps between two checkpoints; 0: by time alone.")
    keep: int = Field(default=3, ge=1, description="Checkpoints kept; older ones are deleted.")
    peer_deadline: Seconds = Field(
        default=15.0,
        gt=0,
        examples=["15 s"],
        description="A peer that is silent for this long is lost. Raise it if slow but living peers are given up. Where"
        " it is left out, `shoal host` takes 4 s.",
    )
    wait_deadline: Seconds = Field(
        default=600.0,
        gt=0,
        description="Longest wait for a message from a living peer. Raise it if the slowest worker takes longer.",
    )
    stop_grace: Seconds = Field(
        default=30.0, gt=0, description="After Ctrl-C, time to save a checkpoint before workers are killed."
    )
    sample: int = Field(
        default=0, ge=0, description="Tokens of text to sample from the trained model at the end; 0: none."
    )
    drift_alarm: Share = Field(
        default=0.1,
        gt=0,
        description="Say so if workers are further apart than this share of the parameters' norm, at an evaluation.",
    )
    tensorboard: bool = Field(default=False, description="Write TensorBoard files, too (needs shoal[tensorboard]).")
    max_bad_steps: int = Field(
        default=10,
        ge=1,
        description="Steps in a row with gradients that are not finite (each is skipped) before giving up.",
    )

    @model_validator(mode="before")
    @classmethod
    def _steps_alone_count(cls, data: Any) -> Any:
        steps = isinstance(data, dict) and "checkpoint_every" in data
        return {"checkpoint_interval": "0 s", **data} if steps else data

    @field_validator("transport")
    @classmethod
    def _transport_is_there(cls, name: str) -> str:
        return registry.current("transport", name)


class Simulate(Table):
    """How a rehearsal in virtual time departs from the ideal."""

    jitter: Literal["none", "normal", "log-normal", "exponential"] = Field(
        default="none", description="Distribution of the random part of each computation's time."
    )
    spread: Share = Field(
        default=0.1, ge=0, le=1, description="Standard deviation of the jitter, as a share of the computation's time."
    )
    straggler: str | None = Field(
        default=None, examples=["worker-3"], description="Name of a device that is slow throughout."
    )
    slowdown: float = Field(default=4.0, ge=1, description="How many times slower the straggler computes.")
    seed: int = Field(default=0, ge=0, description="Seeds the jitter, apart from run.seed.")
    network: Literal["fluid", "packets", "adaptive"] = Field(
        default="fluid", description="What transfers are taken for: streams, TCP's packets, or what is enough."
    )
