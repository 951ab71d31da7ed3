"""Sixteen answers in one batch: Shoal's decoder against ``generate`` of transformers, on the same model and threads.

    python benchmarks/batched_answers.py records.jsonl        about five minutes

The records have a question and an answer, as GSM8K's do. SmolLM2-135M is trained with LoRA for a few steps. Shoal then
answers from the checkpoint, as `shoal evaluate` and `shoal serve` do, and transformers from the exported adapter. Both
are greedy and in float32. They take turns, and the median counts.

* equal: no answer may end before its last token, so both compute the same.
* natural: answers end by themselves, and only Shoal takes those out of the batch.

Results, as medians of three on two EPYC cores: equal answers of 32 tokens take Shoal 8.2 s, and transformers 8.5 s.
Natural ones take 25.7 and 24.0 s, since a CPU multiplies 8 rows hardly faster than 16.
"""

from __future__ import annotations

import argparse
import json
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

import peft
import torch
import transformers

from shoal.data.turns import USER, Turn
from shoal.export.export import newest
from shoal.inference.answering import prompting_of
from shoal.inference.local_model import LocalModel
from shoal.models.generation.decoding import BATCH, Prompt
from shoal.preparation.prepare import read
from shoal.runtime.worker import RunFolder
from shoal.utils.text import aligned

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
TRAINED = 24
Answers = list[list[int]]


def train(records: Sequence[str], folder: Path) -> RunFolder:
    (folder / "records.jsonl").write_text("".join(records), encoding="utf-8")
    settings = [f"--set={setting}" for setting in ("data.held_out=0", "run.sample=0", "run.precision=float32")]
    for words in (["finetune", MODEL, "records.jsonl", "--epochs", "1", *settings], ["export", "runs/records/1"]):
        subprocess.run(
            [sys.executable, "-m", "shoal", *words], cwd=folder, capture_output=True, check=True, timeout=900
        )
    return RunFolder(folder / "runs" / "records" / "1")


def by_shoal(model: LocalModel, prompts: Sequence[Prompt]) -> Answers:
    answers: Answers = [[] for _ in prompts]
    for reply in model(prompts):
        assert reply.token is not None
        answers[reply.index].append(reply.token)
    return answers


def by_transformers(model: Any, prompts: Sequence[Prompt]) -> Answers:
    width = max(len(prompt.ids) for prompt in prompts)
    ids = torch.tensor([[0] * (width - len(prompt.ids)) + [*prompt.ids] for prompt in prompts])
    mask = torch.arange(width) >= torch.tensor([[width - len(prompt.ids)] for prompt in prompts])
    stop = [*prompts[0].stop]
    settings = {"max_new_tokens": prompts[0].max_tokens, "do_sample": False, "eos_token_id": stop or None}
    rows = model.generate(input_ids=ids, attention_mask=mask.long(), **settings)[:, width:].tolist()
    return [row[: next((k + 1 for k, token in enumerate(row) if token in stop), None)] for row in rows]


def compare(sides: Sequence[Callable[[], Answers]], repeats: int) -> list[str]:
    seconds: list[list[float]] = [[] for _ in sides]
    answers: list[Answers] = [[] for _ in sides]
    for _ in range(repeats):
        for index, side in enumerate(sides):
            began = time.perf_counter()
            answers[index] = side()
            seconds[index].append(time.perf_counter() - began)
    ours, theirs = map(statistics.median, seconds)
    same = sum(one == other for one, other in zip(*answers, strict=True))
    return [f"{sum(map(len, answers[0])):,}", f"{ours:.1f} s", f"{theirs:.1f} s", f"{theirs / ours:.2f}", f"{same}"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--repeats", type=int, default=3)
    options = parser.parse_args()
    with options.data.open(encoding="utf-8") as file:
        records = list(islice(file, TRAINED + BATCH))
    with tempfile.TemporaryDirectory() as folder:
        run = train(records[:TRAINED], Path(folder))
        job = read(run).job
        ours = LocalModel(job, newest(run.checkpoints, None))
        base = transformers.AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
        theirs = peft.PeftModel.from_pretrained(base, run.root / "export")
        prompting = prompting_of(job)
    questions = [prompting.ids([Turn(role=USER, content=json.loads(line)["question"])]) for line in records[TRAINED:]]
    cases = {
        "equal": [replace(prompting.prompt(ids, 32), stop=()) for ids in questions],
        "natural": [prompting.prompt(ids, 128) for ids in questions],
    }
    table = [["", "tokens", "Shoal", "transformers", "speed-up", f"equal answers of {BATCH}"]]
    for name, prompts in cases.items():
        sides = [partial(by_shoal, ours, prompts), partial(by_transformers, theirs, prompts)]
        table.append([name, *compare(sides, options.repeats)])
    print("\n".join([*aligned(table), f"{torch.get_num_threads()} threads"]))


if __name__ == "__main__":
    main()
