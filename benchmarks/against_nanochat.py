"""How many FLOPs nanochat needs for the loss that `shoal pretrain` reaches with its defaults. The load does not matter.

    python benchmarks/against_nanochat.py NANOCHAT TEXTS --keep DIR                 about 15 minutes of one core
    python benchmarks/against_nanochat.py NANOCHAT TEXTS --keep DIR --size 600k     about an hour
    python benchmarks/against_nanochat.py NANOCHAT TEXTS --only-shoal --set optimizer.lr=0.01

NANOCHAT is a checkout of github.com/karpathy/nanochat at 92d63d4. TEXTS is a folder with at least 30 MB of .txt files,
such as the novels of github.com/mahlberg-lab/corpora.

Both sides get the same text, tokenizer, window, batch, depth, width and heads. nanochat keeps its own model, optimizer
and schedule, and has the better of two learning rates. It trains once with Shoal's FLOPs, and once with half or twice
as many. Between those runs, its loss is taken to fall in proportion to the logarithm of the FLOPs. Only the matrix
products and the causal attention of the passes count.

Shoal's loss is that of its export, in transformers. The script also prints its loss on the second half of windows that
repeat their first half. The results are in docs/benchmarks.md.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import math
import os
import sys
import tempfile
import tomllib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any

import tokenizers
import torch
import transformers
from torch import Tensor
from torch.nn import functional as F
from worth import as_flags, shoal

VOCAB = 1024
WINDOW = 128
END = "</s>"
PASSAGE_CHARACTERS = 20_000
PASSAGES = 3000
HELD_OUT_PASSAGES = 100
TOKENIZER_PASSAGES = 300
HELD_OUT_TOKENS = 600_000
HELD_OUT_WINDOWS = 1024
EVALUATION_BATCH = 32
RATE_FACTORS = (1.0, 2.0)
RATES = {"unembedding_lr": 0.008, "embedding_lr": 0.3, "matrix_lr": 0.02, "scalar_lr": 0.5}
WEIGHT_DECAY = 0.28
"""nanochat's defaults. It scales the rates to the width by itself."""

Logits = Callable[[Tensor], Tensor]


class Corpus:
    """Passages from all over the `texts`, with a tokenizer of their own."""

    def __init__(self, texts: Path, seed: int) -> None:
        self.seed = seed
        passages = []
        for file in sorted(texts.rglob("*.txt")):
            text = file.read_text(encoding="utf-8", errors="ignore")
            passages += [text[start : start + PASSAGE_CHARACTERS] for start in range(0, len(text), PASSAGE_CHARACTERS)]
        Random(seed).shuffle(passages)
        self._training = passages[HELD_OUT_PASSAGES:PASSAGES]
        self._tokenizer = tokenizers.ByteLevelBPETokenizer()
        sample = self._training[:TOKENIZER_PASSAGES]
        self._tokenizer.train_from_iterator(sample, vocab_size=VOCAB, special_tokens=[END], show_progress=False)
        self.held_out = self._windows(passages[:HELD_OUT_PASSAGES], HELD_OUT_TOKENS)[:HELD_OUT_WINDOWS]

    def write(self, folder: Path) -> None:
        lines = (json.dumps({"text": passage}) + "\n" for passage in self._training)
        (folder / "corpus.jsonl").write_text("".join(lines), encoding="utf-8")
        plain = tokenizers.Tokenizer.from_str(self._tokenizer.to_str())
        transformers.PreTrainedTokenizerFast(tokenizer_object=plain, eos_token=END).save_pretrained(
            folder / "tokenizer"
        )

    def batches(self, steps: int, size: int) -> Sequence[Tensor]:
        return self._windows(self._training, steps * size * WINDOW).split(size)[:steps]

    def _windows(self, passages: Sequence[str], least_tokens: int) -> Tensor:
        """Shuffled rows of `WINDOW` inputs and one further target."""
        tokens: list[int] = []
        for passage in passages:
            tokens += [*self._tokenizer.encode(passage).ids, self._tokenizer.token_to_id(END)]
            if len(tokens) > least_tokens + WINDOW:
                break
        else:
            sys.exit("there is too little text for this size")
        rows = torch.tensor(tokens).unfold(0, WINDOW + 1, WINDOW)
        return rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(self.seed))]


def token_losses(logits: Logits, rows: Tensor) -> Tensor:
    scores = logits(rows[:, :-1]).float()
    return F.cross_entropy(scores.flatten(0, 1), rows[:, 1:].flatten(), reduction="none").view(len(rows), -1)


@torch.no_grad()
def mean_loss(logits: Logits, rows: Tensor, first: int = 0) -> float:
    """The loss of the targets from position `first` on."""
    return torch.cat([token_losses(logits, part)[:, first:] for part in rows.split(EVALUATION_BATCH)]).mean().item()


@dataclass(frozen=True, kw_only=True)
class Pretrained:
    """The result of `shoal pretrain`. `config` is that of transformers."""

    config: Any
    batch: int
    flops: float
    loss: float


def pretrained(folder: Path, corpus: Corpus, size: str, settings: Sequence[str]) -> Pretrained:
    corpus.write(folder)
    flags = as_flags([f"data.sequence={WINDOW}", f"run.seed={corpus.seed}", *settings])
    shoal(folder, "pretrain", "corpus.jsonl", "--tokenizer", "tokenizer", "--size", size, "--threads", "1", *flags)
    shoal(folder, "export", "runs/corpus", "--out", "model")
    model = transformers.AutoModelForCausalLM.from_pretrained(folder / "model", dtype=torch.float32)

    def logits(tokens: Tensor) -> Tensor:
        return model(tokens).logits

    run = folder / "runs/corpus/1"
    result = Pretrained(
        config=model.config,
        batch=tomllib.loads((run / "job.toml").read_text())["batch"]["size"],
        flops=json.loads((run / "summary.json").read_text())["flops"],
        loss=mean_loss(logits, corpus.held_out),
    )
    half = WINDOW // 2
    repetition_loss = mean_loss(logits, corpus.held_out[:, :half].repeat(1, 2), first=half)
    print(f"Shoal, {model.num_parameters():,} parameters, {result.flops:.3g} FLOPs: {result.loss:.4f}")
    print(f"Shoal, on repeated text: {repetition_loss:.4f}", flush=True)
    return result


def train_nanochat(corpus: Corpus, rival: Pretrained, flops: float, rate_factor: float) -> float:
    """Returns the held-out loss."""
    from nanochat.gpt import GPT, GPTConfig  # pyright: ignore[reportMissingImports]

    layers = rival.config.num_hidden_layers
    width = rival.config.hidden_size
    heads = rival.config.num_attention_heads
    torch.manual_seed(corpus.seed)
    with contextlib.redirect_stdout(None):
        model = GPT(GPTConfig(WINDOW, VOCAB, layers, heads, heads, width, window_pattern="L"))
        model.init_weights()
        rates = {name: rate_factor * rate for name, rate in RATES.items()}
        optimizer = model.setup_optimizer(weight_decay=WEIGHT_DECAY, **rates)
    step_flops = 6 * (model.num_matmul_params() + layers * width * WINDOW) * rival.batch * WINDOW
    steps = round(flops / step_flops)
    for step, rows in enumerate(corpus.batches(steps, rival.batch)):
        follow_schedule(optimizer, step, steps)
        token_losses(model, rows).mean().backward()
        optimizer.step()
        model.zero_grad()
    return mean_loss(model, corpus.held_out)


def follow_schedule(optimizer: torch.optim.Optimizer, step: int, steps: int) -> None:
    """Set the rates, and Muon's momentum and weight decay, as nanochat's training script does."""
    decayed = max(0.0, step / steps - 0.35) / 0.65
    for group in optimizer.param_groups:
        group["lr"] = group["initial_lr"] * min((step + 1) / 40, 1 - 0.95 * decayed)
        if group["kind"] == "muon":
            group["momentum"] = min(0.85 + 0.12 * step / 400, 0.97 - 0.07 * decayed)
            group["weight_decay"] = WEIGHT_DECAY * (1 + math.cos(math.pi * step / steps)) / 2


def flops_ratio(folder: Path, corpus: Corpus, rival: Pretrained) -> float:
    """nanochat's FLOPs for the loss of `rival`, over that one's. A run that `folder` has is not repeated."""

    def loss(flops_factor: float, rate_factor: float) -> float:
        flops = flops_factor * rival.flops
        file = folder / f"seed-{corpus.seed}-batch-{rival.batch}-flops-{flops:.4g}-rate-{rate_factor:g}.txt"
        if not file.exists():
            file.write_text(str(train_nanochat(corpus, rival, flops, rate_factor)))
        value = float(file.read_text())
        print(f"nanochat, {flops:.3g} FLOPs, {rate_factor:g} times its rates: {value:.4f}", flush=True)
        return value

    equal_loss, rate_factor = min((loss(1.0, factor), factor) for factor in RATE_FACTORS)
    flops_factor = 2.0 if rival.loss < equal_loss else 0.5
    return flops_factor ** ((rival.loss - equal_loss) / (loss(flops_factor, rate_factor) - equal_loss))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("nanochat", type=Path)
    parser.add_argument("texts", type=Path)
    parser.add_argument("--size", default="330k")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="for Shoal's job")
    parser.add_argument("--only-shoal", action="store_true")
    parser.add_argument("--keep", type=Path, help="a folder for nanochat's losses on these texts")
    options = parser.parse_args()
    torch.set_num_threads(1)
    transformers.logging.disable_progress_bar()
    corpus = Corpus(options.texts, options.seed)
    with tempfile.TemporaryDirectory() as scratch:
        rival = pretrained(Path(scratch), corpus, options.size, options.set)
        if options.only_shoal:
            return
        os.environ.update(TORCHDYNAMO_DISABLE="1", NANOCHAT_DTYPE="float32")
        sys.path.append(str(options.nanochat))
        kept = options.keep or Path(scratch)
        kept.mkdir(parents=True, exist_ok=True)
        print(f"nanochat needs {flops_ratio(kept, corpus, rival):.2f} times Shoal's FLOPs")


if __name__ == "__main__":
    main()
