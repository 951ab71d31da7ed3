"""The tables of a job file. ``shoal init`` writes the keys' descriptions as comments."""

from __future__ import annotations

from typing import Annotated, Any, Literal

from pydantic import BaseModel, ConfigDict, Discriminator, Field, Tag, field_validator, model_validator

from shoal.utils import limits, registry
from shoal.utils.registry import Chosen
from shoal.utils.units import ByteCount, Seconds, Share, WrongValueError

AUTO = "auto"
"""Leaves a choice to planning: the synchronisation algorithm by predicted time, offloading by available memory."""

ATTRIBUTE = r"^[A-Za-z_][\w.]*:[A-Za-z_][\w.]*$"
"""``package.module:callable``."""


class Table(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True, strict=True, allow_inf_nan=False)


class _Strategy(BaseModel):
    """A table that names a strategy. Keys that are not declared here are that strategy's options."""

    model_config = ConfigDict(extra="allow", frozen=True, strict=True, allow_inf_nan=False)
    name: str

    @property
    def extra(self) -> dict[str, Any]:
        """The strategy's options, not yet validated."""
        return dict(self.model_extra or {})

    @property
    def chosen(self) -> Chosen:
        """The strategy with its options."""
        return {"name": self.name, **self.extra}


def _micro(before: dict[str, Any]) -> int:
    return min(8, before.get("size", 8))


class Batch(Table):
    """Batch sizes. Each worker computes its share of `size` in micro-batches of `micro`."""

    size: int = Field(
        default=32, ge=1, le=limits.BATCH, description="Global batch size: samples per step, summed over all workers."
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


class Optim(_Strategy):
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
    floor: float = Field(
        default=0.1, ge=0, le=1, description='Final learning rate, as a fraction of the peak. Ignored by "constant".'
    )


class _Mixing(_Strategy):
    topology: str | dict[str, Any] | None = Field(
        default=None,
        examples=["one-peer-exponential"],
        description="Communication graph, for gossip and other algorithms that need one: a name from `shoal list"
        " topology`, or a table with a name and options.",
    )

    @field_validator("topology", mode="before")
    @classmethod
    def _topology_is_named(cls, raw: Any) -> Any:
        name = raw.get("name") if isinstance(raw, dict) else raw
        if raw is not None and not isinstance(name, str):
            raise WrongValueError("names no topology", 'write topology = "ring", or { name = "base-k-plus-1", k = 2 }')
        return raw


class Group(_Mixing):
    """Parameters with their own synchronisation algorithm and options."""

    parameters: Annotated[str, Field(min_length=1)] | Annotated[list[str], Field(min_length=1)]

    @property
    def patterns(self) -> list[str]:
        return [self.parameters] if isinstance(self.parameters, str) else self.parameters

    @model_validator(mode="after")
    def _is_one_mixing(self) -> Group:
        if self.name == AUTO:
            raise WrongValueError('a group cannot use "auto"', "write one of `shoal list mixing`", key="name")
        for key in {"bucket", "group", "policy"} & self.extra.keys():
            raise WrongValueError("this key applies to all parameters", "move it to [mixing]", key=key)
        return self


USUAL_BUCKET = 4 * 1024**2
_Size = Annotated[ByteCount, Field(gt=0)]


def _kind_of_bucket(raw: Any) -> str:
    return "sizes" if isinstance(raw, list) else AUTO if raw == AUTO else "size"


class Mix(_Mixing):
    """The synchronisation algorithm: all-reduce, gossip, DiLoCo, … Its options go in the same table."""

    name: str = Field(
        default="all-reduce",
        min_length=1,
        examples=["all-reduce"],
        description='The algorithm: one of `shoal list mixing`, or "auto" for the one that `shoal plan --compare` ranks'
        ' best by plan.objective. The default of `shoal host` is "adaptive".',
    )
    bucket: (
        Annotated[_Size, Tag("size")]
        | Annotated[list[_Size], Field(min_length=1), Tag("sizes")]
        | Annotated[Literal["auto"], Tag("auto")]
    ) = Field(
        default=USUAL_BUCKET,
        discriminator=Discriminator(_kind_of_bucket),
        description="Bucket size: bytes of parameters that are synchronised together. Lower it if communication starts"
        " too late to overlap with the backward pass; raise it if latency dominates. A list gives the size of each"
        ' bucket in the order in which they start, and its last entry repeats. "auto" uses the list that is predicted'
        " to be fastest.",
    )
    group: list[Group] | None = Field(
        default=None,
        min_length=1,
        examples=[[{"parameters": "embed.*", "name": "all-reduce"}]],
        description="Parameter groups with their own algorithm. Each has a pattern for parameter names (* is a"
        " wildcard) or a list of them, and a name, topology and options as above. A parameter belongs to the first"
        " group that matches.",
    )
    policy: Literal["lossless", "fastest"] | None = Field(
        default=None,
        examples=["fastest"],
        description="Let Shoal choose the algorithm, codec and bucket size for each group of tensors, from the"
        ' cluster\'s links. "lossless" gives the gradients of a single process. "fastest" may also compress gradients'
        " or apply them one step late, if that saves more time than the extra steps cost. `shoal host` chooses from"
        ' measured links, and "fastest" then includes local steps.',
    )
    reason: str | None = Field(
        default=None,
        pattern=r"^[^\x00-\x1f\x7f-\x9f]*$",
        examples=["exact gradients (all-reduce): there is one worker"],
        description="Written into a run's job: what the policy chose, and why. With it, the choice is not made again.",
    )

    @model_validator(mode="after")
    def _policy_chooses(self) -> Mix:
        given = {"name": self.name != "all-reduce", "topology": self.topology, "group": self.group}
        for key in [*(key for key, value in given.items() if value), *self.extra] if self.undecided else ():
            raise WrongValueError("mixing.policy chooses this", "leave out one of the two", key=key)
        return self

    @property
    def undecided(self) -> bool:
        """Whether there is a policy that has not made its choice yet."""
        return self.policy is not None and self.reason is None

    @property
    def bucket_bytes(self) -> int | list[int]:
        """The bucket size or sizes; the default size while ``"auto"`` is unresolved."""
        return USUAL_BUCKET if self.bucket == AUTO else self.bucket


class Planning(_Strategy):
    """How the model and the batch are divided among devices. The planner's options go in the same table."""

    name: str = Field(
        default="data-parallel",
        min_length=1,
        description='The planner: one of `shoal list planners`. "data-parallel" puts the whole model on every device.'
        " The others can split it into pipeline stages, for models that fit on no single device and for slow links.",
    )
    schedule: str = Field(
        default="1f1b",
        min_length=1,
        description="Pipeline schedule, which orders the micro-batches: one of `shoal list schedule`.",
    )
    objective: Literal["time", "dollars"] = Field(
        default="time",
        description='What mixing.name = "auto" minimises: step time, or cost per step at the cluster file\'s prices.',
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
        description="The share of a compiled module's time that planning expects to save. The default was measured on"
        " a CPU; GPUs usually gain more.",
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


class Keep(_Strategy):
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


class Compression(_Strategy):
    """Compression of activations and their gradients between stages. The codec's options go in the same table."""

    name: str = Field(
        default="none",
        min_length=1,
        description='The codec: one of `shoal list compress`. "none" is lossless. "auto", the default with'
        ' model.pretrained, uses "rotated" on links that are slow compared with the computation, and "none" elsewhere.',
    )
    gradients: str | None = Field(
        default=None,
        min_length=1,
        examples=["int4/64/random"],
        description="A separate codec for gradients, with its options after slashes (default: the activations' codec).",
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
        default=100.0,
        ge=1,
        description='For policy = "adaptive": compression ratio on the slowest link. Lower it if the loss suffers.',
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
        if self.gradients is not None and self.name == "top-k":
            problem = "top-k returns gradients only for the elements that were sent"
            raise WrongValueError(problem, "leave it out, or name another codec", key="gradients")
        if self.gradients is not None and self.policy == "adaptive":
            raise WrongValueError("the policy chooses it", "leave it out", key="gradients")
        if self.every and self.policy != "adaptive":
            raise WrongValueError("nothing to adapt", 'write policy = "adaptive"', key="every")
        return self


class Run(Table):
    """Length, precision, logging, checkpoints and timeouts of a run."""

    steps: int = Field(default=100, ge=1, le=limits.STEPS, description="Total number of optimizer steps.")
    epochs: float | None = Field(
        default=None,
        gt=0,
        le=1e6,
        examples=[3],
        description="Passes over the training data, such as 3 or 0.5. It replaces steps, unless --steps is given.",
    )
    seed: int = Field(default=0, ge=0, description="Seeds everything random: initial weights, data order and dropout.")
    precision: Literal["float32", "bfloat16", "float16", "float64"] = Field(
        default="float32",
        description='Compute precision. "bfloat16" keeps float32 parameters and computes under autocast; it is the'
        " default for a pretrained model if all devices support it natively."
        ' "float16" also scales the loss, and skips steps that overflow; it is that default if all devices are GPUs and'
        " some lack bfloat16.",
    )
    threads: int | None = Field(
        default=None,
        ge=1,
        le=limits.THREADS,
        examples=[2],
        description="CPU threads per worker (default: the machine's cores divided by its workers)."
        " Set it for bitwise-identical results on different machines.",
    )
    fast_links: Literal["auto", "always", "never"] = Field(
        default="auto",
        description="Whether torch.distributed carries the tensors between the devices of a host, or of an island whose"
        ' links have at least 1 GB/s and at most 2 ms. "auto" uses NCCL between GPUs, if each worker has its own and'
        ' on_failure is "stop". "always" also uses Gloo between CPUs, where it is rarely faster. Encrypted and elastic'
        " runs, labs and runs with a port range use it only within a host.",
    )
    collective: Literal["auto", "ring", "engine"] = Field(
        default="auto",
        description='Implementation of sums. "ring" is Shoal\'s own, and is bitwise identical in real and simulated'
        ' runs. "engine" uses torch.distributed (NCCL or Gloo) between all workers, without encryption. "auto" uses it'
        " on fast links, and the ring elsewhere.",
    )
    transport: str = Field(
        default="streams", min_length=1, description="Network transport between workers: one of `shoal list transport`."
    )
    on_failure: Literal["stop", "continue"] = Field(
        default="stop",
        description='What `shoal train` does when a worker fails. With "continue", the remaining workers take over its'
        " samples and finish the run.",
    )
    log_every: int = Field(default=10, ge=1, description="Steps between progress lines.")
    eval_every: int = Field(
        default=0, ge=0, description="Steps between evaluations on held-out data; 0 evaluates only at the end."
    )
    eval_batches: int = Field(
        default=8, ge=1, description="Micro-batches per evaluation. Raise it if the held-out loss is noisy."
    )
    checkpoint_interval: Seconds = Field(
        default=600.0,
        ge=0,
        description='Time between checkpoints. Lower it if machines fail often. "0 s" turns timed checkpoints off, and'
        " is the default if checkpoint_every is set. A run also saves when it ends or is stopped.",
    )
    checkpoint_every: int = Field(default=0, ge=0, description="Steps between checkpoints; 0 saves by time only.")
    keep: int = Field(default=3, ge=1, description="Number of checkpoints to keep; older ones are deleted.")
    peer_deadline: Seconds = Field(
        default=15.0,
        gt=0,
        examples=["15 s"],
        description="Time without any message after which a peer counts as failed. Raise it if slow but healthy peers"
        " are dropped. The default of `shoal host` is 4 s.",
    )
    wait_deadline: Seconds = Field(
        default=600.0,
        gt=0,
        description="Longest wait for an expected message from a live peer. Raise it if the slowest worker needs more.",
    )
    stop_grace: Seconds = Field(
        default=30.0, gt=0, description="Time that workers get after Ctrl-C to save a checkpoint before being killed."
    )
    sample: int = Field(
        default=0,
        ge=0,
        le=limits.TOKENS,
        description="Tokens of text to generate with the trained model at the end; 0 generates none.",
    )
    serve: bool = Field(
        default=False,
        description="Keep the workers of a model in stages up after the last step, so that `shoal chat` can use them,"
        " until Ctrl-C. A finished run can be resumed for this.",
    )
    drift_alarm: Share = Field(
        default=0.1,
        gt=0,
        description="Warn at an evaluation if the workers' parameters differ by more than this fraction of their norm.",
    )
    tensorboard: bool = Field(default=False, description="Also write TensorBoard logs (needs shoal[tensorboard]).")
    max_bad_steps: int = Field(
        default=10,
        ge=1,
        description="Consecutive steps with NaN or infinite gradients before the run fails. Such steps are skipped.",
    )

    @model_validator(mode="before")
    @classmethod
    def _steps_replace_interval(cls, data: Any) -> Any:
        steps = isinstance(data, dict) and "checkpoint_every" in data
        return {"checkpoint_interval": "0 s", **data} if steps else data

    @field_validator("transport")
    @classmethod
    def _current_transport(cls, name: str) -> str:
        return registry.current("transport", name)


class Simulate(Table):
    """Timing noise, stragglers and the network model of `shoal simulate`."""

    jitter: Literal["none", "normal", "log-normal", "exponential"] = Field(
        default="none", description="Distribution of the random variation in compute times."
    )
    spread: Share = Field(
        default=0.1, ge=0, le=1, description="Standard deviation of the jitter, as a fraction of the compute time."
    )
    straggler: str | None = Field(
        default=None, examples=["worker-3"], description="Name of a device that is slow for the whole run."
    )
    slowdown: float = Field(default=4.0, ge=1, description="Factor by which the straggler computes more slowly.")
    seed: int = Field(default=0, ge=0, description="Seed of the jitter, independent of run.seed.")
    network: Literal["fluid", "packets", "adaptive"] = Field(
        default="fluid",
        description='Network model. "fluid" gives each transfer its fair share of bandwidth at once; "packets"'
        ' simulates TCP packets, slowly; "adaptive" simulates packets only until a transfer is steady. Use "adaptive"'
        " for pipelines, many small messages and high latency.",
    )
