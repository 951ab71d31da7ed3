"""Initial weights are used with the tokenizer that they were trained with, or refused."""

from __future__ import annotations

import json
import random
import shutil
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from shoal.data.tokenizer import save_bytes
from shoal.data.tokenizer_training import train_tokenizer
from shoal.errors import UserError
from shoal.job import load
from shoal.preparation.initial_weights import refuse_other_tokenizer

pytestmark = pytest.mark.system

Shoal = Callable[..., Any]
WORDS = {
    "english": ["the", "sea", "and", "a", "reef", "with", "many", "fish"],
    "german": ["das", "Meer", "und", "ein", "Riff", "mit", "Fischen"],
}
SMALL = (
    "--size=100k",
    "--steps=2",
    "--set=data.sequence=32",
    "--set=batch.size=2",
    "--set=run.sample=0",
    "--threads=1",
)
ANOTHER = "trained with another tokenizer"


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("shoal.analysis.predict.pretraining.Measured.__call__", lambda *_: 1.0)
    for language, words in WORDS.items():
        Path(language).mkdir()
        texts = [" ".join(random.Random(number).choices(words, k=600)) for number in range(20)]
        for number, text in enumerate(texts):
            Path(language, f"{number}.txt").write_text(text)
        train_tokenizer(texts, 270, Path(f"{language}-tokens"))


def test_pretraining_takes_the_tokenizer_beside_the_weights_or_refuses(shoal: Shoal) -> None:
    assert shoal("pretrain", "english", *SMALL, "--tokenizer=english-tokens").status == 0
    assert shoal("export", "runs/english/1", "--out", "base").status == 0
    command = ("pretrain", "german", *SMALL, "--dry-run")

    ran = shoal(*command, "--set=model.weights=base/model.safetensors")
    assert ran.status == 0, ran.err
    assert tomllib.loads(Path("german.toml").read_text())["data"]["tokenizer"] == "base"
    assert "random weights" not in ran.out + ran.err + Path("german.toml").read_text()

    for ran in (
        shoal(*command, "--set=model.weights=base/model.safetensors", "--tokenizer=german-tokens"),
        shoal("train", "german.toml", "--set=data.tokenizer=german-tokens"),
        shoal("finetune", "base", "german", "--set=data.tokenizer=german-tokens", "--steps=1"),
    ):
        assert ran.status == 2
        assert ANOTHER in " ".join(ran.err.split())

    shutil.copy("base/model.safetensors", "english")
    ran = shoal(*command, "--set=model.weights=english/model.safetensors")
    assert ran.status == 2
    assert "--tokenizer" in ran.err


def test_only_a_tokenizer_that_changes_the_meaning_of_text_is_refused() -> None:
    def check(weights: str, *overrides: str) -> None:
        Path("job.toml").write_text(f'model.weights = "{weights}/model.safetensors"')
        refuse_other_tokenizer(load("job.toml", overrides))

    Path("of-bytes").mkdir()
    save_bytes(Path("of-bytes"))
    check("of-bytes")
    check("english")
    with pytest.raises(UserError, match=ANOTHER):
        check("english-tokens")
    check("english-tokens", "data.tokenizer=german-tokens", 'model.fresh=["*embed*"]')
    check("english-tokens", "data.tokenizer=english-tokens", 'model.add_tokens=["shoal"]')
    text = Path("english-tokens/tokenizer.json").read_text(encoding="utf-8")
    special = json.loads(text)["added_tokens"][0]["content"]
    Path("chat.json").write_text(text.replace(special, "<|renamed|>"), encoding="utf-8")
    check("english-tokens", "data.tokenizer=chat.json")
