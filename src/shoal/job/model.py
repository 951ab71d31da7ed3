"""The ``[model]`` table of a job file, and how a trained model is adapted."""

from __future__ import annotations

from typing import Any, Literal

from pydantic import Field, model_validator

from shoal.job.tables import ATTRIBUTE, Table
from shoal.utils.units import WrongValueError

GPT = "shoal.models.gpt:GPT"
PRETRAINED = "shoal.models.hugging_face:pretrained"
"""The factory where a folder is named, and no other factory."""


class Adapt(Table):
    """Train small adapters beside the model's frozen weights. Only adapters travel and are stored."""

    name: Literal["none", "lora"] = Field(
        default="none", description='"lora": low-rank factors beside matrices, by peft (needs shoal[hf]).'
    )
    rank: int = Field(default=8, ge=1, description="Of the factors. Raise it if the adapted model learns too little.")
    alpha: float = Field(default=16.0, gt=0, description="What the factors add is multiplied by alpha / rank.")
    dropout: float = Field(default=0.0, ge=0, lt=1, description="Probability of dropping what goes into the factors.")
    targets: list[str] | None = Field(
        default=None,
        min_length=1,
        examples=[["q_proj", "v_proj"]],
        description="Modules that get adapters, by the ends of their names (default: all linear ones but the last).",
    )
    frozen: Literal["published", "float32", "bfloat16", "int8", "nf4"] = Field(
        default="published",
        description='How frozen matrices are stored. "published": in the dtype of the files of model.pretrained, with'
        ' the results of float32. "bfloat16", "int8" and "nf4" take a half, a quarter and an eighth of the memory of'
        ' "float32". Lower it if the model does not fit; "nf4" costs some of the loss.',
    )
    average: Literal["alternate", "frozen-a", "plain"] = Field(
        default="alternate",
        description='Where workers average parameters: "alternate" trains one factor at a time and is exact; "frozen-a"'
        ' trains the second factor only, is exact and sends half; "plain" trains both and is not exact.',
    )
    turn: int = Field(
        default=32,
        ge=1,
        description='Steps for which "alternate" trains one factor.',
    )

    @model_validator(mode="after")
    def _has_a_name(self) -> Adapt:
        if self.model_fields_set and "name" not in self.model_fields_set:
            raise WrongValueError("settings of which adapter?", 'write name = "lora"', key="name")
        return self


class Local(Table):
    """Let parts of the model learn by losses of their own: no gradient goes from one to the one before it."""

    parts: int = Field(
        default=1,
        ge=1,
        description="So many, with as many layers each; 1: the whole model learns by one loss. A pipeline is fastest"
        " with a part for each device.",
    )
    after: list[str] | None = Field(
        default=None,
        min_length=1,
        examples=[["blocks.1", "blocks.2"]],
        description="Instead of parts: the modules with which all parts but the last end.",
    )
    head: str = Field(
        default="shoal.models.local:head",
        pattern=ATTRIBUTE,
        description="What makes the module that guesses the model's output at the end of a part: head(value, output).",
    )

    @property
    def wanted(self) -> bool:
        return self.parts > 1 or self.after is not None

    @model_validator(mode="after")
    def _says_once(self) -> Local:
        if self.after is not None and self.parts > 1:
            raise WrongValueError("model.local.after says where parts end", "leave out one of them", key="parts")
        return self


class Model(Table):
    """What is trained: any ``nn.Module``, by the name of what makes it."""

    factory: str = Field(
        default=GPT,
        pattern=ATTRIBUTE,
        description="What makes the nn.Module, as package.module:callable. Modules in the job's folder are found, too.",
    )
    args: dict[str, Any] = Field(default_factory=dict, description="Keyword arguments of the factory.")
    pretrained: str | None = Field(
        default=None,
        min_length=1,
        examples=["HuggingFaceTB/SmolLM2-135M-Instruct", "trained"],
        description="A model to train further, on text in its own tokens: its name on the Hugging Face Hub, or a folder"
        " that save_pretrained has written, relative to the job's folder. A folder of that name wins. Needs no factory;"
        " args change keys of its configuration (needs shoal[hf]).",
    )
    revision: str | None = Field(
        default=None,
        min_length=1,
        examples=["main"],
        description="The branch, tag or commit of a model on the Hub (default: its main branch). A run records the"
        " commit, and resumes and exports with it.",
    )
    weights: str | None = Field(
        default=None,
        min_length=1,
        examples=["trained/model.safetensors"],
        description="What the factory's model begins with: a file of safetensors, or of torch.save, with the names of"
        " its state_dict.",
    )
    fresh: list[str] | None = Field(
        default=None,
        examples=[["head.*"]],
        description="Parameters that begin anew all the same, by their names; * stands for any part of a name.",
    )
    loss: str = Field(
        default="shoal.models.losses:next_token",
        pattern=ATTRIBUTE,
        description="The loss, as package.module:callable; loss(model, batch) gives (sum over targets, their number).",
    )
    kernels: Literal["lean", "plain", "legacy"] = Field(
        default="lean",
        description='"lean": a pretrained model runs with fused operators that need less memory; "plain":'
        ' with its own; "legacy" also leaves experts unquantised, as runs stored by earlier versions need it.',
    )
    adapt: Adapt = Field(default_factory=Adapt)
    local: Local = Field(default_factory=Local)

    @model_validator(mode="before")
    @classmethod
    def _folder_needs_no_factory(cls, data: Any) -> Any:
        folder = isinstance(data, dict) and data.get("pretrained") is not None
        return {**data, "factory": PRETRAINED} if folder and data.get("factory", GPT) == GPT else data

    @model_validator(mode="after")
    def _begins_once(self) -> Model:
        if self.pretrained is not None and self.weights is not None:
            raise WrongValueError("the folder has weights already", "leave out weights or pretrained", key="weights")
        return self
