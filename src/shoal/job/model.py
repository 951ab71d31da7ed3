"""The ``[model]`` table of a job file, with ``[model.adapt]`` and ``[model.local]``."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Annotated, Any, Literal

from pydantic import Field, field_validator, model_validator

from shoal.job.tables import ATTRIBUTE, Table
from shoal.utils import limits, registry, schema
from shoal.utils.units import WrongValueError

GPT = "shoal.models.gpt:GPT"
PRETRAINED = "shoal.models.hugging_face:pretrained"
"""The default factory when ``model.pretrained`` is set."""
PRETRAINING = "shoal.models.pretraining:lfm2"
PRETRAINING_FACTORIES = (PRETRAINING, "shoal.models.pretraining:qwen3")
"""Stored jobs also name the second."""
CLIP = "shoal.models.clip:classifier"
CLIP_LOSS = "shoal.models.clip:loss"
NEXT_TOKEN = "shoal.models.losses:next_token"
"""The default of ``model.loss``, which stands for the task's own loss."""
MASKED_TOKEN = "shoal.models.losses:masked_token"
TASK_KEYS = ("dpo_beta",)
"""The keys of ``[model]`` that only some tasks read."""

_TASKS = ("auto", *registry.names("tasks"))
if TYPE_CHECKING:
    TaskName = str
else:
    TaskName = Literal[_TASKS] | Annotated[str, Field(pattern=ATTRIBUTE)]


class Adapt(Table):
    """Parameter-efficient fine-tuning. The base weights are frozen; only adapters are synchronised and saved."""

    name: Literal["none", "lora"] = Field(
        default="none", description='"lora" trains low-rank adapters with peft (needs the hf extra).'
    )
    rank: int = Field(default=8, ge=1, le=limits.RANK, description="LoRA rank. Raise it if the model underfits.")
    alpha: float = Field(default=16.0, gt=0, description="LoRA scaling: adapter outputs are scaled by alpha / rank.")
    dropout: float = Field(default=0.0, ge=0, lt=1, description="Dropout probability on the adapters' inputs.")
    targets: list[str] | None = Field(
        default=None,
        min_length=1,
        examples=[["q_proj", "v_proj"], ["all-linear", "embed_tokens", "lm_head"]],
        description='Name suffixes of the layers that get adapters. The default, "all-linear", is every linear layer'
        " but the head, routers and routed experts; list it with other names to extend it.",
    )
    modules_to_save: list[str] | None = Field(
        default=None,
        min_length=1,
        examples=[["embed_tokens", "lm_head"]],
        description="Name suffixes of the modules that are trained in full and saved with the adapter. A tied"
        " embedding and head stay tied.",
    )
    initial: str | None = Field(
        default=None,
        min_length=1,
        examples=["adapter"],
        description="Folder of a saved LoRA adapter to go on training; its rank and targets are used. Naming it"
        " in model.pretrained sets this key, and finds the base model.",
    )
    routers: bool = Field(
        default=False,
        description="Whether the routers of a mixture of experts get adapters too. Training them without a"
        " balancing loss can send all tokens to a few experts.",
    )
    experts: bool = Field(
        default=False,
        description="Whether every routed expert gets adapters too, which multiplies the trained parameters and the"
        " traffic.",
    )
    frozen: Literal["published", "float32", "bfloat16", "int8", "nf4"] = Field(
        default="published",
        description='Storage format of the frozen weights. "published" keeps the dtype of the pretrained files and'
        ' gives the same results as "float32". "bfloat16", "int8" and "nf4" take a half, a quarter and an eighth of the'
        ' memory of "float32". Choose a smaller one if the model does not fit; "nf4" raises the loss somewhat.',
    )
    average: Literal["alternate", "frozen-a", "plain"] = Field(
        default="alternate",
        description='How LoRA factors are trained when workers average parameters. "alternate" trains one factor at a'
        ' time, so that averaging is exact; "frozen-a" trains only B, is exact and halves the traffic; "plain" trains'
        " both, and averaging is approximate.",
    )
    turn: int = Field(
        default=32,
        ge=1,
        description='For average = "alternate": steps before switching to the other factor.',
    )

    @model_validator(mode="after")
    def _has_a_name(self) -> Adapt:
        if self.model_fields_set and "name" not in self.model_fields_set:
            raise WrongValueError("adapter settings need an adapter name", 'write name = "lora"', key="name")
        return self


class Local(Table):
    """Local losses: each part of the model trains on an auxiliary loss, and no gradient crosses between parts."""

    parts: int = Field(
        default=1,
        ge=1,
        description="Number of parts, with equal numbers of layers; 1 trains end to end. A pipeline is fastest with one"
        " part per device.",
    )
    after: list[str] | None = Field(
        default=None,
        min_length=1,
        examples=[["blocks.1", "blocks.2"]],
        description="Alternative to parts: the last module of each part except the final one.",
    )
    head: str = Field(
        default="shoal.models.local:head",
        pattern=ATTRIBUTE,
        description="Factory of the auxiliary head that predicts the model's output at the end of a part, as"
        " package.module:callable. Called as head(value, output) with the part's activations and the model's output.",
    )

    @property
    def wanted(self) -> bool:
        return self.parts > 1 or self.after is not None

    @model_validator(mode="after")
    def _parts_or_after(self) -> Local:
        if self.after is not None and self.parts > 1:
            raise WrongValueError("model.local.after already defines the parts", "remove one of them", key="parts")
        return self


class Model(Table):
    """The model: a pretrained one, or any ``nn.Module`` that a factory builds."""

    factory: str = Field(
        default=GPT,
        pattern=ATTRIBUTE,
        description="Class or function that builds the nn.Module, as package.module:callable. Modules in the job's"
        " folder can be imported too.",
    )
    args: dict[str, Any] = Field(default_factory=dict, description="Keyword arguments passed to the factory.")
    pretrained: str | None = Field(
        default=None,
        min_length=1,
        examples=["HuggingFaceTB/SmolLM2-135M-Instruct", "trained"],
        description="Model to fine-tune: a name on the Hugging Face Hub, or a folder written by save_pretrained,"
        " relative to the job's folder. A local folder takes precedence. A LoRA adapter is trained further, on its base"
        " model. Its tokenizer is used by default, no factory"
        " is needed, and args override keys of its configuration (needs the hf extra).",
    )
    revision: str | None = Field(
        default=None,
        min_length=1,
        examples=["main"],
        description="Branch, tag or commit of a model on the Hub (default: main). A run records the commit and uses it"
        " for resuming and exporting.",
    )
    task: TaskName = Field(
        default="auto",
        description="What the model learns; its class, its head and the loss follow. One of `shoal list tasks`, or your"
        ' own as package.module:class. "auto" chooses by the saved class and the data.',
    )
    weights: str | None = Field(
        default=None,
        min_length=1,
        examples=["trained/model.safetensors"],
        description="Initial weights of the factory's model: a safetensors or torch.save file with the keys of its"
        " state_dict.",
    )
    fresh: list[str] | None = Field(
        default=None,
        examples=[["head.*"]],
        description="Parameters to initialise from scratch instead of loading, such as a new head; * is a wildcard.",
    )
    freeze: list[str] | None = Field(
        default=None,
        examples=[["model.embed_tokens.*", "model.layers.0.*"]],
        description="Parameters that keep their values; * is a wildcard. With LoRA, their modules get no adapter,"
        " unless model.adapt.targets has the whole path of one.",
    )
    add_tokens: list[Annotated[str, Field(min_length=1)]] | None = Field(
        default=None,
        examples=[["<tool>", "</tool>"]],
        description="Tokens to add to the tokenizer. The embeddings of a pretrained model grow to hold them; their rows"
        " are trained, also with LoRA, and exported with the tokenizer.",
    )
    loss: str = Field(
        default=NEXT_TOKEN,
        pattern=ATTRIBUTE,
        description="Loss function, as package.module:callable. loss(model, batch) returns the summed loss and the"
        " number of targets. The default stands for the loss of model.task.",
    )
    dpo_beta: float = Field(
        default=0.1,
        gt=0,
        description='For task = "dpo": how strongly the model is tied to the reference. Raise it if answers degrade.',
    )
    kernels: Literal["lean", "fused", "plain"] = Field(
        default="lean",
        description='Operators of a pretrained model. "lean" uses fused ones that need less memory; "plain" uses the'
        " model's own."
        ' "fused" is for training all weights, also of a transformers model that a factory builds: it prefers speed to'
        " memory, keeps more activations in 16 bits, and starts from larger micro-batches of short windows.",
    )
    share_prefixes: bool = Field(
        default=True,
        description="Whether DPO and GRPO compute a prompt once for all its answers. It changes only rounding, and is"
        " switched off for an architecture that cannot do so.",
    )
    towers: bool = Field(
        default=False,
        description="Whether the image and audio towers of a multimodal language model are trained too. Only a loss"
        " of your own can give them gradients.",
    )
    adapt: Adapt = Field(default_factory=Adapt)
    local: Local = Field(default_factory=Local)

    @property
    def has_lean_kernels(self) -> bool:
        """Whether the model gets the operators of `shoal.models.lean`."""
        return self.kernels == "fused" or (self.kernels == "lean" and self.pretrained is not None)

    @property
    def uses_transformers(self) -> bool:
        """Whether the model is known to come from transformers, which decides how it is planned and loaded."""
        return self.pretrained is not None or self.kernels == "fused" or self.is_pretraining

    @property
    def is_pretraining(self) -> bool:
        """Whether this is the model of ``shoal pretrain``."""
        return self.factory in PRETRAINING_FACTORIES

    @field_validator("task", mode="before")
    @classmethod
    def _task_exists(cls, name: Any) -> Any:
        if name in _TASKS or (isinstance(name, str) and re.fullmatch(ATTRIBUTE, name)):
            return name
        raise WrongValueError("no such choice", schema.nearest(name, _TASKS))

    @model_validator(mode="before")
    @classmethod
    def _folder_needs_no_factory(cls, data: Any) -> Any:
        folder = isinstance(data, dict) and data.get("pretrained") is not None
        return {**data, "factory": PRETRAINED} if folder and data.get("factory", GPT) == GPT else data

    @model_validator(mode="after")
    def _weights_or_pretrained(self) -> Model:
        if self.pretrained is not None and self.weights is not None:
            raise WrongValueError(
                "a pretrained model has its own weights", "remove weights or pretrained", key="weights"
            )
        return self
