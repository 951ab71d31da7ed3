"""What a large corpus costs before the first step, and what training on it block by block costs in loss.

    python benchmarks/large_corpus.py [start] [estimates] [mixing]        about half an hour, and 2 GB of disk; Linux

The text is the Python source of the installed packages, in the order of its paths, and so sorted by topic.

start: `shoal pretrain` gets 200 MB and 2 GB in files of 20 MB, and an empty cache. The source is repeated as needed,
from another offset each time. The figures are those of all its processes when the first step begins: CPU time, and
the sum of their peaks of resident memory.

estimates: 60 MB of source in files of 180 kB, of which a random third has its letters replaced by Greek ones and a
third by Chinese ones, with a tokenizer that was trained on the source alone. All blocks are tokenised and compared with
their windows.

mixing: a miniature with shards of 2 kB, so that 2 MB have 40 blocks, about as many as 200 MB. It takes equal parts of
64 packages. A GPT of two layers makes one pass in each order, with twelve seeds. A hosted run has the order of its
leases, with equal members and exact gradients.

Measured on a shared machine with two cores:

    text        CPU time    memory
    200 MB      45 s        1,772 MB
    2,000 MB    49 s        1,954 MB

    Of 14 blocks, 0.04 % of the tokens were skipped, and 1.01 % of the targets were masked.

    order                         against a full shuffle    standard error
    a fixed run                   +0.83 %                   0.22 %
    a hosted run of one member    +0.88 %                   0.30 %
    a hosted run of four          +0.34 %                   0.27 %

Those mix eight blocks. With four, a hosted run of one member cost 1.04 %. With three seeds, one block at a time cost
1.3 %, and 6 % if its shards were contiguous text.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import statistics
import string
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Callable, Iterator, Sequence
from itertools import groupby
from pathlib import Path
from unittest.mock import patch

import psutil
import tokenizers
import torch

from shoal import data
from shoal.data.block_leases import BlockOrder, with_block_leases
from shoal.data.shards import Index, ShardedCorpus, surveying
from shoal.models.gpt import GPT
from shoal.models.losses import next_token
from shoal.utils.text import aligned

PACKAGES = Path(sysconfig.get_path("purelib"))
FILE_BYTES = 20 * 10**6
SEEDS = range(12)
BATCH = 32
WINDOW = 64


def sources() -> list[Path]:
    return sorted(PACKAGES.glob("*/**/*.py"))


def text_of(paths: Sequence[Path], nbytes: int) -> bytes:
    """The first `nbytes` of these files, in ASCII."""
    text = bytearray()
    for path in paths:
        text += path.read_bytes().decode("ascii", "ignore").encode()
        if len(text) >= nbytes:
            break
    return bytes(text[:nbytes])


def load(folder: Path, tokenizer: str, sequence: int) -> ShardedCorpus:
    table = {"source": "shards", "files": ["text"], "held_out": 0.05, "args": {}}
    corpus = data.load(**table, tokenizer=tokenizer, sequence=sequence, base=folder)
    assert isinstance(corpus, ShardedCorpus)
    return corpus


def first_step(folder: Path) -> tuple[float, int]:
    """The CPU seconds and the bytes of memory that `shoal pretrain` has taken when its first step begins."""
    command = [sys.executable, "-m", "shoal", "pretrain", "text", "--size", "10M", "--json"]
    with tempfile.TemporaryDirectory() as cache:
        environment = os.environ | {"XDG_CACHE_HOME": cache}
        with psutil.Popen(command, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True) as launcher:
            if not any(json.loads(line)["kind"] == "start" for line in launcher.stdout):
                sys.exit("shoal pretrain failed")
            processes = [launcher, *launcher.children(recursive=True)]
            seconds = sum(sum(process.cpu_times()[:4]) for process in processes)
            nbytes = sum(map(peak_bytes, processes))
            for process in processes:
                process.kill()
    return seconds, nbytes


def peak_bytes(process: psutil.Process) -> int:
    lines = Path(f"/proc/{process.pid}/status").read_text().splitlines()
    return sum(1024 * int(line.split()[1]) for line in lines if line.startswith("VmHWM"))


def start(folder: Path) -> Iterator[list[str]]:
    text = text_of(sources(), 10 * FILE_BYTES)
    doubled = text + text[:FILE_BYTES]
    yield ["text", "CPU time", "memory"]
    for count in (10, 100):
        for number in range(count):
            offset = number * (FILE_BYTES + 12_345) % len(text)
            (folder / "text" / f"{number:03}.txt").write_bytes(doubled[offset : offset + FILE_BYTES])
        seconds, nbytes = first_step(folder)
        yield [f"{count * FILE_BYTES / 1e6:,.0f} MB", f"{seconds:.0f} s", f"{nbytes / 1e6:,.0f} MB"]


def estimates(folder: Path) -> Iterator[list[str]]:
    text = text_of(sources(), 60 * 10**6).decode()
    pieces = [text[at : at + 180_000] for at in range(0, len(text), 180_000)]
    made = tokenizers.ByteLevelBPETokenizer()
    made.train_from_iterator(pieces[::20], 8192, special_tokens=["<|endoftext|>"], show_progress=False)
    made.save(str(folder / "tokenizer.json"))
    scripts = [
        {ord(letter): first + place for place, letter in enumerate(string.ascii_lowercase)}
        for first in (97, 945, 20_000)
    ]
    generator = random.Random(0)
    for number, piece in enumerate(pieces):
        (folder / "text" / f"{number:03}.txt").write_bytes(piece.translate(generator.choice(scripts)).encode())
    corpus = load(folder, "tokenizer.json", 1024)
    index = corpus.index
    corpus.store.make(range(len(index.shards)))
    counts = [sum(len(corpus.store.read(number)) for number in block.shards) for block in index.blocks]
    trained = sum(min(count - 1, windows * 1024) for count, windows in zip(counts, index.sizes, strict=True))
    yield ["blocks", "tokens skipped", "targets masked"]
    yield [str(len(counts)), f"{1 - trained / sum(counts):.2%}", f"{1 - trained / (index.windows * 1024):.2%}"]


def held_out_loss(corpus: ShardedCorpus, ids: Sequence[int], seed: int) -> float:
    """The loss after one pass over `ids`, with AdamW and a rate that falls to a tenth."""
    torch.manual_seed(seed)
    model = GPT(sequence=WINDOW, layers=2, width=48, heads=2)
    optimizer = torch.optim.AdamW(model.parameters(), 5e-3)
    steps = len(ids) // BATCH
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda t: min((t + 1) / 20, 1 - 0.9 * t / steps))
    for step in range(steps):
        total, count = next_token(model, corpus.train.batch(ids[step * BATCH : (step + 1) * BATCH]))[:2]
        (total / count).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
    with torch.no_grad():
        total, count = next_token(model, corpus.held_out.batch(range(len(corpus.held_out))))[:2]
    return float(total / count)


def leased_ids(index: Index, seed: int, members: int) -> list[int]:
    """The windows of one pass by so many equal members, step by step."""
    order = BlockOrder(index, seed, BATCH, index.windows // BATCH)
    shares = {f"member-{number}": BATCH // members for number in range(members)}
    drawn = data.Drawn(leases=data.Leases(), since=0, shares=((0, shares),))
    drawn = with_block_leases(drawn, order, {}, range(len(index.blocks)))
    spans = (span for step in range(order.steps) for member in shares for span in drawn.spans(step, member))
    return [sample for span in spans for sample in index.ids_at(seed, *span, leased=True)]


def mixing(folder: Path) -> Iterator[list[str]]:
    packages = groupby(sources(), key=lambda path: path.relative_to(PACKAGES).parts[0])
    texts = [text for _, paths in packages if len(text := text_of(list(paths), 32_000)) == 32_000]
    for number, text in enumerate(texts[:64]):
        (folder / "text" / f"{number:03}.txt").write_bytes(text)
    with patch.multiple(surveying, SMALL_BYTES=0, shard_bytes=lambda total_bytes: 2048):
        corpus = load(folder, "bytes", WINDOW)
    count = len(corpus.train)
    orders: dict[str, Callable[[int], Sequence[int]]] = {
        "a full shuffle": lambda seed: data.step_samples(seed, 0, samples=count, size=count),
        "a fixed run": lambda seed: data.samples_of(corpus.train, seed, 0, size=count),
        "a hosted run of one member": lambda seed: leased_ids(corpus.index, seed, members=1),
        "a hosted run of four": lambda seed: leased_ids(corpus.index, seed, members=4),
    }
    losses = {name: [held_out_loss(corpus, order(seed), seed) for seed in SEEDS] for name, order in orders.items()}
    shuffled = losses["a full shuffle"]
    yield ["order", "mean held-out loss", "against a full shuffle", "standard error"]
    for name, values in losses.items():
        excesses = [(value - base) / statistics.mean(shuffled) for value, base in zip(values, shuffled, strict=True)]
        error = statistics.stdev(excesses) / len(SEEDS) ** 0.5
        yield [name, f"{statistics.mean(values):.4f}", f"{statistics.mean(excesses):+.2%}", f"{error:.2%}"]


def main() -> None:
    experiments = {each.__name__: each for each in (start, estimates, mixing)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", default=list(experiments))
    for name in parser.parse_args().names:
        with tempfile.TemporaryDirectory() as folder, patch.dict(os.environ, XDG_CACHE_HOME=f"{folder}/cache"):
            Path(folder, "text").mkdir()
            print("\n".join(aligned(list(experiments[name](Path(folder))))), flush=True)


if __name__ == "__main__":
    main()
