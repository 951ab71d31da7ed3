"""How long `shoal finetune` takes to reach its first step with much data, against the tokenizer alone.

    python benchmarks/large_data.py records.jsonl [--count 200000]        about three minutes

The records have a question and an answer, as GSM8K's do. They are numbered and repeated to make the conversations. The
command starts with an empty cache, on the first `FEW` of them and on all; the difference is what the data costs. The
tokenizer gets the rendered texts from memory, in batches on all cores.

Result, measured once on two EPYC cores: training starts after 93 s with 200,000 conversations, and after 12 s with 100.
The tokenizer alone needs 37 s.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from itertools import cycle, islice
from pathlib import Path
from typing import Any

import transformers

from shoal.utils.text import aligned

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
FEW = 100
BATCH = 1000
Messages = list[dict[str, str]]


def conversations(data: Path, count: int) -> Iterator[Messages]:
    records = [json.loads(line) for line in data.read_text(encoding="utf-8").splitlines()]
    for number, record in enumerate(islice(cycle(records), count)):
        question = {"role": "user", "content": f"{number}. {record['question']}"}
        yield [question, {"role": "assistant", "content": record["answer"]}]


def until_first_step(chosen: Sequence[Messages]) -> float:
    """The seconds until the worker has loaded the model and announces the run."""
    with tempfile.TemporaryDirectory() as folder:
        lines = (json.dumps({"messages": messages}) + "\n" for messages in chosen)
        Path(folder, "chats.jsonl").write_text("".join(lines), encoding="utf-8")
        command = [sys.executable, "-m", "shoal", "finetune", MODEL, "chats.jsonl", "--json"]
        models = os.environ.get("HF_HOME", str(Path.home() / ".cache" / "huggingface"))
        environment = os.environ | {"XDG_CACHE_HOME": folder, "HF_HOME": models}
        began = time.perf_counter()
        with subprocess.Popen(command, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True) as process:
            assert process.stdout is not None
            has_started = any(json.loads(line)["kind"] == "start" for line in process.stdout)
            seconds = time.perf_counter() - began
            process.kill()
    if not has_started:
        sys.exit("shoal finetune failed")
    return seconds


def tokenizer_alone(chosen: Sequence[Messages]) -> tuple[float, float]:
    """The seconds for tokenising, and for rendering before it."""
    tokenizer: Any = transformers.AutoTokenizer.from_pretrained(MODEL)
    began = time.perf_counter()
    texts = tokenizer.apply_chat_template(chosen, tokenize=False)
    rendered = time.perf_counter()
    for start in range(0, len(texts), BATCH):
        tokenizer(texts[start : start + BATCH], add_special_tokens=False, return_attention_mask=False)
    return time.perf_counter() - rendered, rendered - began


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--count", type=int, default=200_000)
    options = parser.parse_args()
    chosen = list(conversations(options.data, options.count))
    tokenising, rendering = tokenizer_alone(chosen)
    usual = until_first_step(chosen[:FEW])
    whole = until_first_step(chosen)
    rows = {
        "the tokenizer alone": tokenising,
        "with its chat template": tokenising + rendering,
        f"shoal finetune, {FEW} conversations": usual,
        f"shoal finetune, {options.count:,} conversations": whole,
        "the difference": whole - usual,
    }
    print("\n".join(aligned([[name, f"{seconds:.1f} s"] for name, seconds in rows.items()])))
    print(f"the data takes {(whole - usual) / tokenising:.2f} times as long as the tokenizer alone (target: 1.3)")


if __name__ == "__main__":
    main()
