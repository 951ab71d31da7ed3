"""Says what MODEL is, if ``shoal finetune`` cannot train it."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from shoal.core.tasks import saved_class
from shoal.data import formats
from shoal.data.tokenizer import has_tokenizer
from shoal.errors import UserError
from shoal.hub import repositories
from shoal.runtime.worker import RunFolder
from shoal.utils.system import command_line

KEY = "MODEL"
TRAINED = "Shoal trains text generators, encoders, and classifiers of texts or images"
_SPEECH = ("ForCTC", "ForAudio", "ForSpeech", "Whisper", "Speech2Text", "Wav2Vec2", "Hubert", "WavLM")
_VISION = ("ForObjectDetection", "Segmentation", "ForDepthEstimation")
_OTHER_HEADS = {
    "ForTokenClassification": "a token classifier",
    "ForQuestionAnswering": "a model that finds answers in a text",
    "ForMultipleChoice": "a model for multiple choice",
}


def check_path(model: str) -> None:
    """Raise a `UserError` unless `model` is a name on the Hub, or the folder of a model or an adapter."""
    path = Path(model).expanduser()
    if repositories.is_name(model, Path.cwd()) or any(
        (path / name).is_file() for name in ("config.json", repositories.ADAPTER_CONFIG)
    ):
        return
    problem, hint = _what_it_is(path)
    raise UserError(problem, key=KEY, value=model, hint=hint)


def check_weights(model: str) -> None:
    """Raise a `UserError` if `model` is a folder with a configuration, but without weights."""
    folder = Path(model).expanduser()
    if not (folder / "config.json").is_file() or (folder / repositories.ADAPTER_CONFIG).is_file():
        return
    with suppress(OSError, ValueError, TypeError):  # loading reports a damaged file
        if not repositories.weight_files(folder):
            check_kind({**json.loads((folder / "config.json").read_bytes())})
            tokenizer = ["--tokenizer", model] if has_tokenizer(folder) else []
            command = command_line(["shoal", "pretrain", "DATA", *tokenizer])
            hint = f"to train a new model from scratch, type `{command}`; otherwise copy the weights into the folder"
            raise UserError(
                f"the folder has no {' or '.join(repositories.WEIGHT_FILES)}", key=KEY, value=model, hint=hint
            )


def _what_it_is(path: Path) -> tuple[str, str]:
    example = "HuggingFaceTB/SmolLM2-135M-Instruct"
    if not path.exists():
        return "neither a folder nor a name on the Hugging Face Hub", f"a name has the form {example}"
    if path.suffix.lower() == ".gguf" or (path.is_dir() and any(path.glob("*.gguf"))):
        return "a GGUF file cannot be trained", "name the Hugging Face model from which it was converted"
    if formats.reader(path) and path.name != "config.json":
        return "this is data", "name the model first: shoal finetune MODEL DATA"
    if path.is_file():
        return "this is a file", "name the folder that has the model's config.json"
    latest = RunFolder(path / str(RunFolder.last_number(path)))
    if runs := [folder for folder in (RunFolder(path), latest) if folder.plan.is_file()]:
        export = command_line(["shoal", "export", str(runs[0].root), "--out", "trained"])
        return "this is a run", f"continue it with --resume, or type `{export}` and name that folder"
    if (path / "model_index.json").is_file():
        return "this is a diffusion model", TRAINED
    return "the folder has no config.json", "name one that save_pretrained has written"


def check_kind(config: Mapping[str, Any]) -> None:
    """Raise a `UserError` if no built-in task suits the model that has this configuration."""
    saved = saved_class(config)
    if "pretrained_cfg" in config or config.get("model_type") == "timm_wrapper":
        hint = 'name one in the format of transformers, such as "microsoft/resnet-50"'
        raise UserError("this is a timm model, which Shoal does not load", key=KEY, hint=hint)
    if any(word in saved for word in _SPEECH):
        raise UserError("this is a speech model", key=KEY, hint=TRAINED)
    if any(word in saved for word in _VISION):
        raise UserError("this model predicts regions or pixels of an image", key=KEY, hint=TRAINED)


def other_purpose(config: Mapping[str, Any], folder: Path) -> str | None:
    """What the model is, if Shoal can train it only for another task than it was made for."""
    if any((folder / name).is_file() for name in repositories.EMBEDDING_FILES):
        return "an embedding model"
    saved = saved_class(config)
    return next((kind for ending, kind in _OTHER_HEADS.items() if saved.endswith(ending)), None)
