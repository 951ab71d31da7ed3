"""A published model is fine-tuned, asked and exported, and llama.cpp gives the same answer."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import transformers

import llama_cpp
from cli.test_chat import succeeds
from task_jobs import CASES, write_job, write_records

pytestmark = pytest.mark.system

MODEL, RUN = "HuggingFaceTB/SmolLM2-135M-Instruct", "runs/job-virtual/1"
QUESTION, ANSWER = "Where is shoal 12?", "Behind the reef."


@pytest.mark.timeout(900)
def test_llama_cpp_gives_the_learned_answer_and_stops(
    shoal: Callable[..., Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    llama_cpp.program("llama-completion")
    monkeypatch.chdir(tmp_path)
    write_records(tmp_path / "data.jsonl", [{"question": QUESTION, "answer": ANSWER}])
    data = {"data.source": "records", "data.files": ["data.jsonl"], "data.held_out": 0, "data.sequence": 32}
    data |= {"data.system": "Be brief."}  # the template's own is twice as long as the conversation
    steps = {"batch.size": 1, "batch.micro": 1, "optimizer.lr": 2e-3, "schedule.name": "constant", "run.steps": 4}
    steps |= {"run.threads": 1, "run.log_every": 1, "schedule.warmup": 0, "run.sample": 0}
    job = write_job(tmp_path, {"model.pretrained": MODEL, "model.adapt.name": "lora", **data, **steps})
    succeeds(shoal, "simulate", job, "--workers", 1)
    assert succeeds(shoal, "chat", RUN, QUESTION, "--max-tokens", 20) == f"{ANSWER}\n"
    written = json.loads(succeeds(shoal, "export", RUN, "--gguf", "--json"))
    file, tokenizer = Path(written["gguf"]), transformers.AutoTokenizer.from_pretrained(written["path"])
    config = json.loads((file.parent / "config.json").read_text())
    assert (config["rope_theta"], config["torch_dtype"], config["use_cache"]) == (100_000, "bfloat16", True)
    turns = [{"role": "user", "content": "It's 12345.6 °C,\n\n  naïve 魚 🐟\tdon't"}]
    text = tokenizer.apply_chat_template(turns, add_generation_prompt=True, tokenize=False)
    assert llama_cpp.tokenize(file, text) == tokenizer.encode(text)
    assert llama_cpp.complete(file, QUESTION, 40, chat=True).strip() == f"{ANSWER} {llama_cpp.END}"
    assert file.stat().st_size < 280e6 and 'PARAMETER stop "<|im_end|>"' in Path(written["modelfile"]).read_text()


def test_another_architecture_is_referred_to_llama_cpps_converter(shoal: Callable[..., Any], tmp_path: Path) -> None:
    job = CASES["t5"].write(tmp_path, layers=1)
    assert shoal("simulate", job, "--workers", 1, "--runs", tmp_path / "runs").status == 0
    ran = shoal("export", tmp_path / RUN, "--gguf", "--out", tmp_path / "my model")
    assert ran.status == 2 and "T5ForConditionalGeneration" in ran.err
    assert ran.err.endswith(f"python convert_hf_to_gguf.py '{tmp_path / 'my model'}'\n")
    assert (tmp_path / "my model" / "model.safetensors").is_file()
