"""A model that is larger than the GPU trains on it, and then answers on it. The stand-in enforces its memory."""

from __future__ import annotations

import json
import os
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import torch

import forks
from cli.test_serve import client_of
from gpu.test_stand_in import INSTALL
from miniatures import miniature
from shoal.data.tokenizer import save_bytes
from task_jobs import write_records

pytestmark = pytest.mark.system

CARD_BYTES = 5_000_000
"""The weights take 6.6 MB."""
SETTINGS = (
    "model.adapt.frozen=published",
    "model.adapt.rank=2",
    "data.template=none",
    "data.sequence=16",
    "batch.size=2",
    "run.threads=1",
    "run.sample=0",
    "run.eval_every=0",
)
ON_GPU = "answering on standin:0 (Stand-in)"


def start(home: Path, *words: str, **environment: str) -> forks.Program:
    inherited = {name: value for name, value in os.environ.items() if name != "SHOAL_DEVICE"}
    card = dict.fromkeys(("STAND_IN_MEMORY", "STAND_IN_USABLE"), str(CARD_BYTES))
    program = f"{INSTALL}\nfrom shoal.cli.main import main; main()"
    return forks.Program([sys.executable, "-c", program, *words], cwd=home, environment=inherited | card | environment)


def run(home: Path, *words: str, **environment: str) -> tuple[Any, str]:
    """The last line of a command's output, and its notices."""
    program = start(home, *words, "--json", **environment)
    output, notices = program.communicate()
    assert program.returncode == 0, notices
    return json.loads(output.splitlines()[-1]), notices


def test_evaluate_chat_and_serve_answer_on_a_gpu_that_is_smaller_than_the_weights(tmp_path: Path) -> None:
    sizes = {"num_hidden_layers": 3, "hidden_size": 256, "intermediate_size": 1152}
    model: Any = miniature("llama", vocab=256, max_position_embeddings=512, **sizes)
    model.to(torch.bfloat16).save_pretrained(tmp_path / "llama")
    assert (tmp_path / "llama/model.safetensors").stat().st_size > CARD_BYTES
    save_bytes(tmp_path / "llama")
    write_records(tmp_path / "data.jsonl", [{"prompt": f"{n}:", "completion": f"{n + 1}"} for n in range(0, 400, 7)])
    run(tmp_path, "finetune", "llama", "data.jsonl", "--steps", "1", *(f"--set={setting}" for setting in SETTINGS))

    evaluation, notices = run(tmp_path, "evaluate", "runs/data", "data.jsonl", "--limit", "12", "--max-tokens", "2")
    assert ON_GPU in notices and "stream from main memory" in notices and "nf4" not in notices
    prediction = json.loads((tmp_path / evaluation["predictions"]).read_text().splitlines()[0])

    question = ("chat", "runs/data", prediction["input"], "--max-tokens", "2")
    exact, notices = run(tmp_path, *question, "--exact")
    assert ON_GPU in notices and "nf4" not in notices
    assert exact["text"].strip() == prediction["trained"]

    quantised, notices = run(tmp_path, *question)
    assert f"{ON_GPU} in nf4" in notices and "--exact" in notices and len(notices.splitlines()) == 1

    server = start(tmp_path, "serve", "runs/data", "--port", "0", "--json")
    try:
        complete = client_of(server).completions.create

        def answer(prompt: str) -> str:
            return complete(model="any", prompt=prompt, max_tokens=2, temperature=0).choices[0].text

        with ThreadPoolExecutor(8) as clients:
            answers = [*clients.map(answer, [prediction["input"], *["long " * 12 + str(n) for n in range(7)]])]
    finally:
        server.send_signal(signal.SIGINT)
        _, notices = server.communicate()
    assert answers[0] == quantised["text"]
    assert f"{ON_GPU} in nf4" in notices and len(notices.splitlines()) == 1
