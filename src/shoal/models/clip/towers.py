"""The two towers of a `transformers` CLIP model, with adapters."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.func import functional_call

from shoal.devices.kernels import peft_without_bitsandbytes
from shoal.errors import UserError
from shoal.models.hugging_face import without_progress_bars
from shoal.utils.installation import install_command

MINIATURE = Path(__file__).parent
"""The folder with the miniature's image processor."""
PROMPT = "a photo of a {}"
END, POSITIONS = 256, 77
"""The miniature reads bytes, and this token ends its prompts."""
LINEAR_LAYERS = ("q_proj", "k_proj", "v_proj", "out_proj", "fc1", "fc2")


def is_text(name: str) -> bool:
    """Whether this parameter of `TwoTowers` belongs to the text tower."""
    return name.startswith("text.")


class Tower(nn.Module):
    def __init__(self, encoder: nn.Module, projection: nn.Module) -> None:
        super().__init__()
        self.encoder, self.projection = encoder, projection

    def forward(self, inputs: Tensor) -> Tensor:
        return F.normalize(self.projection(self.encoder(inputs).pooler_output), dim=1)


class TwoTowers(nn.Module):
    """Maps pixels [B, 3, H, W] to logits [B, classes]. `prompts` are each class's token ids."""

    prompts: Tensor

    def __init__(self, clip: Any, prompts: Tensor) -> None:
        super().__init__()
        self.image = Tower(clip.vision_model, clip.visual_projection)
        self.text = Tower(clip.text_model, clip.text_projection)
        self.logit_scale, self.embedding_size = clip.logit_scale, int(clip.config.projection_dim)
        self.register_buffer("prompts", prompts)
        self.anchors: Tensor | None = None
        """If set, training uses these class embeddings and leaves the text tower alone."""
        self.reinforcement: Any = None
        """If set, the `Reinforcement` that replaces the cross entropy in training."""

    def embed_images(self, pixels: Tensor, adapter: Mapping[str, Tensor] | None = None) -> Tensor:
        """Unit vectors [B, D]. `adapter` replaces parameters by name."""
        return _call(self.image, pixels, adapter)

    def embed_classes(self, adapter: Mapping[str, Tensor] | None = None) -> Tensor:
        """As `embed_images`, [classes, D]."""
        return _call(self.text, self.prompts, adapter)

    def logits(self, images: Tensor, classes: Tensor) -> Tensor:
        return self.logit_scale.exp() * images @ classes.T

    def forward(self, pixels: Tensor) -> Tensor:
        classes = self.anchors if self.training and self.anchors is not None else self.embed_classes()
        return self.logits(self.embed_images(pixels), classes)


def _call(tower: Tower, inputs: Tensor, adapter: Mapping[str, Tensor] | None) -> Tensor:
    if adapter is None:
        return tower(inputs)
    return functional_call(tower, {name.partition(".")[2]: value for name, value in adapter.items()}, (inputs,))


def classifier(
    labels: Sequence[str] | None = None,
    folder: Path | None = None,
    *,
    rank: int = 4,
    adapted_layers: int = 3,
    layers: int = 2,
    width: int = 64,
    heads: int = 4,
) -> TwoTowers:
    """Build the model.

    Args:
        labels: the names of the classes, by default those of the data.
        folder: a saved CLIP model, from ``model.pretrained``.
        rank, adapted_layers: the adapters' rank, and how many of each tower's last layers have them.
        layers, width, heads: the sizes of the miniature.

    Raises:
        UserError: there are no classes, a library is missing, or `folder` holds another kind of model.
    """
    if not labels or isinstance(labels, str):
        hint = 'write source = "images", and name a folder with one subfolder per class in data.files'
        raise UserError("CLIP needs images and a list of their classes", key="data.source", hint=hint)
    try:
        import peft
        import transformers
    except ImportError as error:
        hint = install_command("hf")
        raise UserError("CLIP needs transformers and peft", key="model.factory", hint=hint) from error
    texts = [PROMPT.format(str(label).replace("_", " ")) for label in labels]
    clip, prompts = _published(transformers, folder, texts) if folder else _miniature(texts, layers, width, heads)
    model = TwoTowers(clip, prompts).requires_grad_(False)
    for tower in (model.image, model.text):
        count = len(list(tower.get_submodule("encoder.encoder.layers").children()))
        last = range(max(0, count - adapted_layers), count)
        names = "|".join(LINEAR_LAYERS)
        targets = rf".*\.layers\.({'|'.join(map(str, last))})\..*\.({names})"
        with peft_without_bitsandbytes():
            peft.inject_adapter_in_model(peft.LoraConfig(r=rank, lora_alpha=2 * rank, target_modules=targets), tower)
    return model


def _miniature(texts: Sequence[str], layers: int, width: int, heads: int) -> tuple[Any, Tensor]:
    from transformers import CLIPConfig, CLIPModel

    sizes: dict[str, Any] = {
        "num_hidden_layers": layers,
        "hidden_size": width,
        "intermediate_size": 2 * width,
        "num_attention_heads": heads,
    }
    tokens = {"vocab_size": END + 1, "bos_token_id": END, "eos_token_id": END, "pad_token_id": END}
    config = CLIPConfig(
        text_config={**sizes, **tokens, "max_position_embeddings": POSITIONS},
        vision_config={**sizes, "image_size": 32, "patch_size": 16},
        projection_dim=width,
    )
    rows = [[*text.encode()[: POSITIONS - 1]] for text in texts]
    length = max(map(len, rows)) + 1
    return CLIPModel(config), torch.tensor([row + [END] * (length - len(row)) for row in rows])


def _published(transformers: Any, folder: Path, texts: Sequence[str]) -> tuple[Any, Tensor]:
    local = {"local_files_only": True, "trust_remote_code": False}
    try:
        config = transformers.AutoConfig.from_pretrained(folder, **local)
        if config.model_type != "clip":
            raise ValueError(f"it is a {config.model_type} model")
        if not any((folder / name).is_file() for name in ("tokenizer.json", "vocab.json")):
            raise ValueError("it has no vocabulary")
        with without_progress_bars():
            clip = transformers.CLIPModel.from_pretrained(folder, dtype=torch.float32, use_safetensors=True, **local)
        tokenizer = transformers.AutoTokenizer.from_pretrained(folder, **local)
    except (OSError, ValueError) as error:
        problem = f"not a CLIP model with its tokenizer ({' '.join(str(error).split())[:200]})"
        raise UserError(problem, key="model.pretrained", hint="leave it out to train a miniature") from error
    longest = config.text_config.max_position_embeddings
    return clip, torch.tensor(tokenizer(list(texts), padding=True, truncation=True, max_length=longest)["input_ids"])
