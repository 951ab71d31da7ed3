"""What groups of friends are worth in a long job: real losses and simulated times, so the load does not matter.

    python benchmarks/group_worth.py train.jsonl test.jsonl T4x16 4090x8 4090+3090+3060x2 --keep DIR
    python benchmarks/group_worth.py train.jsonl test.jsonl 4090x8 --published --keep DIR

The files are the first 3,000 training records of GSM8K and its test set. A row takes 10 to 35 minutes of one core.

A Llama with 0.6 M parameters is pretrained on Python's help texts. LoRA of rank 32 then learns GSM8K's sentences, with
the job that `shoal finetune --host` chooses, at one machine's best learning rate. It stands in for Llama 8B: a device
takes its card's time for eight records and at least 0.2 s for a pass, and uplinks of 20 Mbit/s are scaled by the ratio
of the two adapters. Control messages are not scaled.

With `--published`, distilgpt2 takes the miniature's place and learns the 2,048 shortest records. The groups have the
default learning rate, and the machine that trains alone has its best one.

The *cost* of a group is the factor by which one machine would need fewer steps for the same loss, as in `worth.py`.
Its worth is its speed-up over the first card, divided by that. `shoal.mixing.pricing.loss_costs` follows these costs;
other lengths and periods are measured with `--records` and `--set mixing.period=N`.
"""

from __future__ import annotations

import argparse
import json
import re
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from random import Random
from typing import Any

from worth import MODEL, as_flags, shoal

from shoal.analysis.predict.worth import replica_decisions
from shoal.core import loading, resolution
from shoal.preparation.arrangement import Arranger
from shoal.preparation.prepare import load

EIGHT_RECORDS_S = {"t4": 7.7, "3060": 5.4, "3090": 1.9, "4090": 0.83}
LEAST_PASS = "200 ms"
UPLINK_KBPS = 20e3
LARGE_ADAPTER = 41.9e6
REFERENCE_GFLOPS = 1.0
"""The speed of the machine that trains alone. A card's speed follows from that machine's time."""
LONGEST_SENTENCE = 72
VOCABULARY = 512
PRETRAINING_STEPS = 600
SETTINGS = ("run.precision=float32", "run.threads=1", "run.sample=0", "run.eval_every=1000000")
BEST_RATE = "optimizer.lr=0.004"
"""For one machine, with either model."""


@dataclass(frozen=True, kw_only=True)
class StandIn:
    """A small model with an adapter of so many `parameters`, and its job."""

    model: str
    parameters: float
    records: int
    held_out: int
    settings: tuple[str, ...] = ()


MINIATURE = StandIn(
    model="./base", parameters=208_896, records=16384, held_out=512, settings=("model.adapt.rank=32", BEST_RATE)
)
PUBLISHED = StandIn(model=MODEL, parameters=1.18e6, records=2048, held_out=96)


def write_base_model(folder: Path) -> None:
    from pydoc_data.topics import topics

    import torch
    from tokenizers import ByteLevelBPETokenizer
    from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

    torch.set_num_threads(1)
    torch.manual_seed(0)
    text = " ".join(word for topic in topics.values() for word in topic.split())
    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train_from_iterator([text], vocab_size=VOCABULARY, special_tokens=["</s>"], show_progress=False)
    tokens = torch.tensor(tokenizer.encode(text).ids)
    config = LlamaConfig(
        vocab_size=VOCABULARY,
        hidden_size=128,
        intermediate_size=256,
        num_hidden_layers=3,
        num_attention_heads=4,
        bos_token_id=0,
        eos_token_id=0,
    )
    model = LlamaForCausalLM(config)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    window = torch.arange(48)
    for step in range(PRETRAINING_STEPS):
        warm_up = (step + 1) / 30
        optimizer.param_groups[0]["lr"] = 3e-3 * min(warm_up, 1 - step / PRETRAINING_STEPS)
        rows = tokens[torch.randint(len(tokens) - len(window), (12, 1)) + window]
        model(rows, labels=rows).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    model.save_pretrained(folder)
    PreTrainedTokenizerFast(tokenizer_object=tokenizer._tokenizer, eos_token="</s>").save_pretrained(folder)


def sentences_of(records: Path) -> Iterator[str]:
    for line in records.read_text().splitlines():
        record = json.loads(line)
        for sentence in re.split(r"\n|(?<=[.?]) +", f"{record['question']}\n{record['answer']}"):
            if len(sentence) > 20:
                yield sentence[:LONGEST_SENTENCE]


def write_sample(records: Path, count: int, out: Path) -> None:
    sample = Random(0).sample(sorted(set(sentences_of(records))), count)
    out.write_text("".join(json.dumps({"text": text}) + "\n" for text in sample))


def write_shortest(records: Path, count: int, out: Path) -> None:
    lines = records.read_text().splitlines(keepends=True)
    shortest = sorted(range(len(lines)), key=lambda number: len(lines[number]))[:count]
    out.write_text("".join(lines[number] for number in sorted(shortest)))


def write_inputs(folder: Path, stand_in: StandIn, train: Path, test: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    if stand_in.model == MINIATURE.model:
        if not (folder / "base").exists():
            write_base_model(folder / "base")
        write_sample(train, stand_in.records, folder / "train.jsonl")
        write_sample(test, stand_in.held_out, folder / "valid.jsonl")
    else:
        write_shortest(train, stand_in.records, folder / "train.jsonl")
        held_out = test.read_text().splitlines(keepends=True)[: stand_in.held_out]
        (folder / "valid.jsonl").write_text("".join(held_out))
    if not (folder / "hosted.toml").exists():
        data = ("train.jsonl", "--validation", "valid.jsonl", "--epochs", "1")
        settings = as_flags([*SETTINGS, f"run.eval_batches={stand_in.held_out}", *stand_in.settings])
        shoal(folder, "finetune", stand_in.model, *data, "--host", "--dry-run", *settings)
        (folder / "train.toml").rename(folder / "hosted.toml")


def cluster_text(stand_in: StandIn, gflops: Sequence[float], *, least_pass: str = "") -> str:
    kbps = UPLINK_KBPS * stand_in.parameters / LARGE_ADAPTER
    lines = [f'defaults.within_island = {{ latency = "20 ms", bandwidth = "{kbps:.1f} kbps" }}']
    for number, speed in enumerate(gflops):
        lines += ["[[device]]", f'name = "pc-{number:02}"', f'speed = "{speed:.6f} GFLOP/s"', 'memory = "16 GB"']
        lines.append(f'memory_bandwidth = "{2 * speed:.6f} GB/s"')
        if least_pass:
            lines.append(f'pass_time = "{least_pass}"')
    return "\n".join(lines) + "\n"


def simulated(folder: Path, name: str, cluster: str, *words: str, prelude: str = "") -> list[dict[str, Any]]:
    """The reports of a run, which end with its summary. A run that `folder` has is not repeated."""
    reports = folder / f"{name}.json"
    if not reports.exists():
        (folder / f"{name}-cluster.toml").write_text(cluster)
        places = ("--cluster", f"{name}-cluster.toml", "--runs", name)
        reports.write_text(shoal(folder, "simulate", "hosted.toml", *places, "--json", *words, prelude=prelude))
    return [json.loads(line) for line in reports.read_text().splitlines()]


def predicted(folder: Path, name: str) -> float:
    """The worth of the run `name`, as `shoal worth` would predict it from its job and its cluster file."""
    with resolution.resolving():
        job, cluster = load(folder / "hosted.toml", (), folder / f"{name}-cluster.toml", None)
        job = loading.with_steps(job)
        arrangement = Arranger(job, elsewhere=True).whole(job, cluster)
        assert arrangement is not None
        replicas = {each.device.name: replace(arrangement, replicas=(each,)) for each in arrangement.replicas}
        alone, together = replica_decisions(replicas, cluster)
    assert alone.order is not None
    assert together.order is not None
    return alone.order.choice.cost_s / together.order.choice.cost_s


def cards_of(group: str) -> Iterator[str]:
    for part in group.split("+"):
        card, _, count = part.partition("x")
        yield from [card] * int(count or 1)


def race(folder: Path, stand_in: StandIn, groups: Sequence[str]) -> None:
    one = cluster_text(stand_in, [REFERENCE_GFLOPS])
    *_, alone = simulated(folder, "alone", one, "--set", BEST_RATE)
    *_, half = simulated(folder, "alone-half", one, "--set", BEST_RATE, "--steps", str(alone["step"] // 2))
    loss = alone["held_out_loss"]
    doubling = half["held_out_loss"] - loss
    print(f"one machine: {loss:.3f} after {alone['step']} steps, and {loss + doubling:.3f} with half of them")
    print(f"{'group':20}{'speed-up':>9}{'loss':>8}{'cost':>7}{'worth':>7}{'predicted':>11}{'summary':>9}{'notes':>7}")
    for group in map(str.lower, groups):
        times = [stand_in.records / 8 * EIGHT_RECORDS_S[card] for card in cards_of(group)]
        gflops = [REFERENCE_GFLOPS * alone["seconds"] / seconds for seconds in times]
        cluster = cluster_text(stand_in, gflops, least_pass=LEAST_PASS)
        *reports, summary = simulated(folder, group, cluster, "--open")
        notes = [report["text"] for report in reports if report.get("kind") == "note"]
        speed_up = times[0] / summary["seconds"]
        cost = 2 ** max(0.0, (summary["held_out_loss"] - loss) / doubling)
        figures = f"{speed_up:9.2f}{summary['held_out_loss']:8.3f}{cost:7.2f}{speed_up / cost:7.2f}"
        print(f"{group:20}{figures}{predicted(folder, group):11.2f}{summary['speed_up']:9.2f}{len(notes):7}")
        print("".join(f"    {note}\n" for note in notes), end="", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("train", type=Path)
    parser.add_argument("test", type=Path)
    parser.add_argument(
        "groups", nargs="+", help=f"cards with counts, joined by +; known: {', '.join(EIGHT_RECORDS_S)}"
    )
    parser.add_argument("--published", action="store_true", help=f"train {MODEL} instead of the miniature")
    parser.add_argument("--records", type=int)
    parser.add_argument("--set", action="append", default=[], help="a key of the job, as KEY=VALUE")
    parser.add_argument(
        "--keep", type=Path, help="a folder for the runs of one job; those that it has are not repeated"
    )
    options = parser.parse_args()
    stand_in = PUBLISHED if options.published else MINIATURE
    settings = (*stand_in.settings, *options.set)
    stand_in = replace(stand_in, records=options.records or stand_in.records, settings=settings)
    with tempfile.TemporaryDirectory() as scratch:
        folder = (options.keep or Path(scratch)).resolve()
        write_inputs(folder, stand_in, options.train, options.test)
        race(folder, stand_in, options.groups)


if __name__ == "__main__":
    main()
