"""Summaries and ``shoal evaluate`` give the loss and the bits per byte that transformers computes on raw text."""

from __future__ import annotations

import gzip
import json
import math
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
import transformers

import shoal as api
from cli.test_chat import RUN, load, succeeds
from shoal.data.shards import surveying
from shoal.evaluation import texts
from task_jobs import save_model, write_job, write_records
from text_models import TEXT, TOKENIZERS, plain_scores

pytestmark = pytest.mark.system

Shoal = Callable[..., Any]
CONTEXT = 48
OTHER = "Ünseen 海 🐠 swims past\nthe café.\n" * 4


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("book.txt").write_text(TEXT, encoding="utf-8")
    Path("other.txt").write_text(OTHER, encoding="utf-8")


def save_language_model(kind: str = "byte-level", dtype: torch.dtype = torch.float32) -> Any:
    """A model in the folder ``model``. Returns its tokenizer."""
    TOKENIZERS[kind](Path("model"))
    tokenizer = transformers.AutoTokenizer.from_pretrained("model")
    shape = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 24}
    config = transformers.LlamaConfig(
        **shape, vocab_size=len(tokenizer), max_position_embeddings=CONTEXT, initializer_range=0.3
    )
    torch.manual_seed(0)
    transformers.LlamaForCausalLM(config).to(dtype).save_pretrained("model")
    return tokenizer


def evaluated(shoal: Shoal, *words: object) -> dict[str, Any]:
    return json.loads(succeeds(shoal, "evaluate", *words, "--json"))


def values(result: dict[str, Any], model: str = "model") -> Any:
    return pytest.approx({metric: score["value"] for metric, score in result["scores"][model].items()}, rel=1e-5)


@pytest.mark.parametrize(("kind", "dtype"), [("byte-level", torch.float32), ("sentence-piece", torch.bfloat16)])
def test_a_model_is_scored_on_any_text_without_a_run(
    shoal: Shoal, kind: str, dtype: torch.dtype, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shoal.inference.answer_weights._AMPLE", 0.0)  # as a large model, it keeps its 16 bits
    tokenizer = save_language_model(kind, dtype)
    model = transformers.AutoModelForCausalLM.from_pretrained("model", dtype=torch.float32)
    result = evaluated(shoal, "model", "book.txt", "other.txt")
    assert values(result) == plain_scores(model, tokenizer, [TEXT, OTHER], CONTEXT)
    assert result["bytes"] == len((TEXT + OTHER).encode())

    expected = plain_scores(model, tokenizer, [OTHER], 10)
    Path("windows.txt.gz").write_bytes(gzip.compress(OTHER.replace("\n", "\r\n").encode("utf-8-sig")))
    write_records(Path("other.jsonl"), [{"id": 1, "text": OTHER}])
    for file in ("windows.txt.gz", "other.jsonl"):
        assert values(evaluated(shoal, "model", file, "--sequence", 10)) == expected
    assert values(api.evaluate("model", [OTHER], sequence=10, quiet=True)) == expected
    assert f"{expected['bits per byte']:.4f}" in succeeds(shoal, "evaluate", "model", "other.txt", "--sequence", 10)
    assert not Path("runs").exists()


def test_a_long_text_is_read_in_parts_or_sampled(shoal: Shoal, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(surveying, "LEAST_SHARD_BYTES", 2048)
    tokenizer = save_language_model()
    whole = evaluated(shoal, "model", "book.txt")
    assert values(whole) == plain_scores(load("model"), tokenizer, [TEXT], CONTEXT)
    part = evaluated(shoal, "model", "book.txt", "--limit", 1)
    assert 0 < part["bytes"] <= 2 * texts.PASSAGE_BYTES < whole["bytes"]
    assert "a higher --limit scores more" in part["notes"][0]


@pytest.mark.parametrize("source", ["files", "shards"])
def test_a_run_on_raw_text_is_scored_with_its_base_model(shoal: Shoal, source: str) -> None:
    tokenizer = save_language_model()
    keys = {"model.pretrained": "model", "model.adapt.name": "lora", "optimizer.lr": 0.02, "run.steps": 3}
    keys |= {"data.source": source, "data.files": ["book.txt"], "data.validation": ["other.txt"], "data.sequence": 16}
    keys |= {"batch.size": 4, "run.threads": 1, "run.precision": "float32", "run.sample": 0}
    printed = succeeds(shoal, "simulate", write_job(Path(), keys), "--workers", 1)
    summary = json.loads(Path(RUN, "summary.json").read_text())
    succeeds(shoal, "export", RUN, "--out", "adapter")

    ids = [*tokenizer.encode(OTHER), tokenizer.eos_token_id]
    windows = torch.tensor(ids).unfold(0, 17, 16)
    nbytes = sum(len(tokenizer.convert_ids_to_tokens(each)) for each in windows[:, 1:].flatten().tolist() if each)
    held_out = evaluated(shoal, RUN)
    on_text = evaluated(shoal, RUN, "book.txt")
    for name, folder, key in (
        ("base", "model", "bits_per_byte_before"),
        ("trained", "adapter", "held_out_bits_per_byte"),
    ):
        logits = load(folder)(windows[:, :-1]).logits.flatten(0, 1)
        nats = torch.nn.functional.cross_entropy(logits, windows[:, 1:].flatten(), reduction="sum").item()
        expected = {"loss": nats / len(logits), "bits per byte": nats / math.log(2) / nbytes}
        assert values(held_out, name) == expected
        assert summary[key] == pytest.approx(expected["bits per byte"], rel=1e-5)
        assert values(on_text, name) == plain_scores(load(folder), tokenizer, [TEXT], 16)
    assert f"held-out {summary['held_out_bits_per_byte']:.4f} bits per byte" in printed
    assert f"shoal evaluate {RUN}" in summary["next"]
    assert api.open(RUN).bits_per_byte == summary["held_out_bits_per_byte"]
    assert values(evaluated(shoal, "adapter", "book.txt", "--sequence", 16)) == plain_scores(
        load("adapter"), tokenizer, [TEXT], 16
    )
    succeeds(shoal, "report", RUN)
    assert "bits per byte" in Path(RUN, "report.html").read_text()


def test_what_has_no_bits_per_byte_is_refused_in_one_line(shoal: Shoal, capsys: pytest.CaptureFixture[str]) -> None:
    save_language_model()
    save_model(Path("encoder"), "bert", num_hidden_layers=1)
    Path("empty.txt").touch()
    Path("picture.png").write_bytes(bytes(range(256)))
    write_records(Path("sums.jsonl"), [{"question": "1 + 1?", "answer": "2"}])
    refusals = {
        ("model",): "DATA: a model has no held-out text",
        ("model", "absent.txt"): "DATA: no file matches",
        ("model", "empty.txt"): "DATA: there is no text",
        ("model", "picture.png"): "DATA: picture.png is not text",
        ("model", "sums.jsonl"): 'sums.jsonl has no field "text"',
        ("model", "book.txt", "--sequence=49"): "at most 48 tokens",
        ("model", "book.txt", "--step=1"): "--step: it applies only to a run",
        ("encoder", "book.txt"): "name a causal language model",
        ("runs/absent", "book.txt"): "no such folder",
    }
    capsys.readouterr()
    for words, problem in refusals.items():
        ran = shoal("evaluate", *words)
        assert (ran.status, ran.err.count("\n")) == (2, 1) and problem in ran.err, ran.err
