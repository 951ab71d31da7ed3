"""A miniature model, data and a job for each task, and what transformers and TRL compute for that data."""

from __future__ import annotations

import csv
import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import tokenizers
import torch
import torch.nn.functional as F
import transformers
from PIL import Image
from torch import Tensor

SPECIAL = {
    "pad": "[PAD]",
    "unk": "[UNK]",
    "cls": "[CLS]",
    "sep": "[SEP]",
    "mask": "[MASK]",
    "eos": "</s>",
    "bos": "<s>",
}
WORDS = ["user", "assistant", "system", "the", "film", "was", "very", "fine", "dull", "cod", "oak"]
WORDS += ["swims", "grows", "name", "a", "fish", "tree", ",", ".", "?"]
TEMPLATE = (
    "<s> {% for m in messages %}{{ m.role }} {{ m.content }} </s> {% endfor %}"
    "{% if add_generation_prompt %}assistant {% endif %}"
)
ENDS = {
    "encoder": {"single": "[CLS] $A [SEP]", "pair": "[CLS] $A [SEP] $B:1 [SEP]:1"},
    "decoder": {"single": "<s> $A", "pair": "<s> $A $B"},
    "encoder-decoder": {"single": "$A </s>", "pair": "$A </s> $B </s>"},
}
FILMS = [
    {"text": f"the film was {'very ' * (2 * n)}{word}", "label": word} for n in range(3) for word in ("fine", "dull")
]
PAIRS = [{"premise": "a cod swims", "hypothesis": film["text"], "label": n % 3} for n, film in enumerate(FILMS)]
QUESTIONS = [{"question": f"name a {'very ' * (2 * n)}fish", "answer": f"{'a ' * (5 - n)}cod ."} for n in range(6)]
PREFERENCES = [
    {"prompt": [{"role": "user", "content": each["question"]}]}
    | {
        name: [{"role": "assistant", "content": text}]
        for name, text in (("chosen", each["answer"]), ("rejected", "oak"))
    }
    for each in QUESTIONS
]
_SMALL = {"hidden_size": 16, "num_hidden_layers": 3, "num_attention_heads": 2, "intermediate_size": 24}
_BERT = {**_SMALL, "hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0, "initializer_range": 0.2}
_TEXT = {"vocab_size": len(SPECIAL) + len(WORDS), "bos_token_id": 6, "eos_token_id": 5}
MODELS: dict[str, tuple[str, str, dict[str, Any]]] = {
    "bert": ("MaskedLM", "encoder", {**_BERT, **_TEXT}),
    "llama": ("CausalLM", "decoder", {**_SMALL, **_TEXT, "initializer_range": 0.2}),
    "t5": (
        "Seq2SeqLM",
        "encoder-decoder",
        {**_TEXT, "d_model": 16, "d_kv": 8, "d_ff": 24, "num_layers": 2, "num_heads": 2, "dropout_rate": 0.0}
        | {"decoder_start_token_id": 0},
    ),
    "bart": (
        "Seq2SeqLM",
        "encoder-decoder",
        {**_TEXT, "d_model": 16, "dropout": 0.0, "pad_token_id": 0, "decoder_start_token_id": 5}
        | {
            f"{part}_{key}": n
            for part in ("encoder", "decoder")
            for key, n in (("layers", 2), ("attention_heads", 2), ("ffn_dim", 24))
        },
    ),
    "vit": ("ImageClassification", "", {**_BERT, "image_size": 16, "patch_size": 8, "num_labels": 5}),
    "resnet": (
        "ImageClassification",
        "",
        {"embedding_size": 8, "hidden_sizes": [8, 16], "depths": [1, 1], "num_labels": 5},
    ),
}


def tokenizer(kind: str) -> Any:
    """One token per word. Like most published ones, a decoder's has no padding token."""
    ids = {word: number for number, word in enumerate([*SPECIAL.values(), *WORDS])}
    made = tokenizers.Tokenizer(tokenizers.models.WordLevel(ids, "[UNK]"))
    made.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    special = [(token, ids[token]) for token in SPECIAL.values()]
    made.post_processor = tokenizers.processors.TemplateProcessing(**ENDS[kind], special_tokens=special)
    names = {"encoder": "pad unk cls sep mask", "decoder": "unk eos bos", "encoder-decoder": "pad unk eos"}[kind]
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=made,
        chat_template=TEMPLATE if kind == "decoder" else None,
        model_input_names=["input_ids", *["token_type_ids"] * (kind == "encoder"), "attention_mask"],
        **{f"{name}_token": SPECIAL[name] for name in names.split()},
    )


def save_model(folder: Path, family: str, head: str | None = None, **changes: Any) -> Path:
    saved, kind, config = MODELS[family]
    torch.manual_seed(0)
    auto = getattr(transformers, f"AutoModelFor{head or saved}")
    auto.from_config(transformers.AutoConfig.for_model(family, **config | changes)).save_pretrained(folder)
    if kind:
        tokenizer(kind).save_pretrained(folder)
    else:
        settings = {"image_processor_type": "ViTImageProcessor", "size": {"height": 16, "width": 16}}
        (folder / "preprocessor_config.json").write_text(json.dumps(settings))
    return folder


def write_records(path: Path, records: Sequence[dict[str, Any]]) -> None:
    if path.suffix == ".parquet":
        import pyarrow.parquet

        pyarrow.parquet.write_table(pyarrow.Table.from_pylist(records), path)
        return
    with path.open("w", newline="", encoding="utf-8") as file:
        if path.suffix == ".csv":
            table = csv.DictWriter(file, [*records[0]])
            table.writeheader()
            table.writerows(records)
        else:
            file.writelines(json.dumps(record) + "\n" for record in records)


def write_images(folder: Path, count: int, size: int = 20, seed: int = 0) -> list[Path]:
    """`count` noisy images each of "across" and "upright" stripes, in random colours."""
    rng, paths = np.random.default_rng(seed), list[Path]()
    for label in ("across", "upright"):
        (folder / label).mkdir(parents=True)
        for number in range(count):
            stripes = (np.arange(size) // rng.integers(size // 10, size // 4) % 2)[:, None].repeat(size, 1)
            pixels = rng.integers([[0], [140]], [[90], [230]], (2, 3))[stripes if label == "across" else stripes.T]
            paths.append(folder / label / f"{number}.png")
            Image.fromarray((pixels + rng.integers(0, 25, pixels.shape)).astype(np.uint8)).save(paths[-1])
    return paths


def write_job(folder: Path, keys: dict[str, Any]) -> Path:
    (folder / "job.toml").write_text("".join(f"{key} = {json.dumps(value)}\n" for key, value in keys.items()))
    return folder / "job.toml"


@dataclass(frozen=True)
class Case:
    """Six samples for a miniature. `oracle(model, folder)` is their mean loss and accuracy, from the files."""

    family: str
    task: str
    oracle: Callable[[Any, Path], tuple[Tensor, float | None]]
    records: Sequence[dict[str, Any]] = field(default=())
    file: str = "data.jsonl"

    def write(self, folder: Path, *, layers: int | None = None, **more: Any) -> Path:
        """The job's file. It names neither the task nor a loss. In `more`, ``__`` stands for a dot."""
        depths = [key for key in MODELS[self.family][2] if key.endswith("layers")] if layers else []
        save_model(folder / "model", self.family, **dict.fromkeys(depths, layers))
        if self.records:
            write_records(folder / self.file, self.records)
        else:
            write_images(folder / "images", 3)
        keys = {
            "model.pretrained": "model",
            "data.source": "records" if self.records else "images",
            "data.files": [self.file if self.records else "images"],
            "data.held_out": 0,
            "data.sequence": 32,
            "batch.size": 6,
            "batch.micro": 2,
            "run.steps": 1,
            "run.log_every": 1,
            "run.threads": 1,
            **({"model.adapt.name": "lora"} if self.task == "dpo" else {}),
        }
        return write_job(folder, keys | {key.replace("__", "."): value for key, value in more.items()})


def _classified(model: Any, labels: Sequence[Any], **inputs: Any) -> tuple[Tensor, float]:
    wanted = torch.tensor([model.config.label2id[str(label)] for label in labels])
    output = model(**inputs, labels=wanted)
    return output.loss, float((output.logits.argmax(1) == wanted).float().mean())


def labelled_oracle(records: Sequence[dict[str, Any]]) -> Callable[[Any, Path], tuple[Tensor, float]]:
    def oracle(model: Any, folder: Path) -> tuple[Tensor, float]:
        words = transformers.AutoTokenizer.from_pretrained(folder / "model")
        words.pad_token = words.pad_token or words.eos_token
        *texts, labels = ([record[name] for record in records] for name in records[0])
        return _classified(model, labels, **words(*texts, padding=True, return_tensors="pt"))

    return oracle


def _images(model: Any, folder: Path) -> tuple[Tensor, float]:
    paths = sorted(folder.glob("images/*/*.png"))
    processor = transformers.AutoImageProcessor.from_pretrained(folder / "model")
    inputs = processor([transformers.image_utils.load_image(str(path)) for path in paths], return_tensors="pt")
    return _classified(model, [path.parent.name for path in paths], **inputs)


def _answers(model: Any, folder: Path) -> tuple[Tensor, None]:
    questions, answers = ([record[name] for record in QUESTIONS] for name in ("question", "answer"))
    batch = tokenizer("encoder-decoder")(questions, text_target=answers, padding=True, return_tensors="pt")
    batch["labels"][batch["labels"] == 0] = -100
    return model(**batch).loss, None


def _masked(model: Any, folder: Path) -> tuple[Tensor, None]:
    """The masks are random, so they are Shoal's."""
    from shoal.core.loading import load_corpus
    from shoal.job import load

    inputs, mask, targets = load_corpus(load(folder / "job.toml")).train.batch(range(6))
    return model(input_ids=inputs, attention_mask=mask, labels=targets).loss, None


def _preferred(model: Any, folder: Path) -> tuple[Tensor, float]:
    words = tokenizer("decoder")

    def log_probability(prompt: list[Any], answer: list[Any]) -> Tensor:
        start = len(words.apply_chat_template(prompt, add_generation_prompt=True)["input_ids"])
        ids = torch.tensor([words.apply_chat_template(prompt + answer)["input_ids"]])
        labels = ids.masked_fill(torch.arange(ids.shape[1]) < start, -100)
        return -model(input_ids=ids, labels=labels).loss * (ids.shape[1] - start)

    def margins() -> Tensor:
        return torch.stack(
            [
                log_probability(r["prompt"], r["chosen"]) - log_probability(r["prompt"], r["rejected"])
                for r in PREFERENCES
            ]
        )

    with torch.no_grad(), model.disable_adapter():
        reference = margins()
    gains = margins() - reference
    return -F.logsigmoid(0.1 * gains).mean(), float((gains > 0).float().mean())


CASES = {
    "texts": Case("bert", "classification", labelled_oracle(FILMS), FILMS, "data.csv"),
    "text pairs": Case("bert", "classification", labelled_oracle(PAIRS), PAIRS),
    "texts for a decoder": Case("llama", "classification", labelled_oracle(FILMS), FILMS),
    "images": Case("vit", "image-classification", _images),
    "convolutions": Case("resnet", "image-classification", _images),
    "masked": Case("bert", "masked-lm", _masked, [{"text": film["text"]} for film in FILMS]),
    "t5": Case("t5", "seq2seq", _answers, QUESTIONS),
    "bart": Case("bart", "seq2seq", _answers, QUESTIONS),
    "dpo": Case("llama", "dpo", _preferred, PREFERENCES),
}
