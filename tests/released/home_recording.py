"""Plays the runs of `homes` with the release that is in front, and stores what they leave."""

from __future__ import annotations

import json
import shutil
import signal
from pathlib import Path

import datasets
import pytest

import hub_repositories
from cli.test_hub_datasets import lines, parquet
from cli.test_joining import until
from forks import Program
from released.homes import (
    FRIEND,
    GIVES_ALL_SAMPLES,
    HOMES,
    HOST,
    HOSTED_STEPS,
    IMAGE_CLASSES,
    ROOT,
    STANDING_INVITATION,
    Homes,
    stop,
)
from released.projects import FIRST, PROJECT
from task_jobs import write_images

RECORDS = {
    "pairs.jsonl": [{"prompt": f"{n} + 1?", "chosen": f"It is {n + 1}.", "rejected": "No."} for n in range(20)],
    "labels.jsonl": [{"text": f"{n} + {n % 3}", "label": ("even", "odd")[n % 2]} for n in range(20)],
    "prompts.jsonl": [{"prompt": f"{n} + 1?"} for n in range(20)],
    "anna.jsonl": [{"question": f"{n} + 10?", "answer": f"It is {n + 10}."} for n in range(20)],
    "bob.jsonl": [{"question": f"{n} * 2?", "answer": f"It is {n * 2}."} for n in range(30)],
    "other.jsonl": [{"question": f"{n} + 10?", "answer": "QXZ#~^" * 8} for n in range(4)],
    "marked.jsonl": [
        {"text": f"QXZ {n} is wrong.", "train": False} if n % 2 else {"text": f"{n} + 5 = {n + 5}"} for n in range(200)
    ],
}
TEXTS = {
    "sums.txt": "".join(f"{n} + 7 = {n + 7}, voilà.\n" for n in range(100)),
    "products.txt": "".join(f"{n} * 3 = {n * 3}\n" for n in range(100)),
    **{f"page-{page}.txt": "".join(f"{n} * {page} = {n * page}\n" for n in range(150)) for page in range(4)},
    "diary.txt": "".join(f"QXZ {n} is a secret.\n" for n in range(100)),
    ".gitignore": "diary.txt\nprivate/\n",
}
LEFT_OUT = ("llama", "key", "timeline.json", "logs", "spans", "peers", "__pycache__", "huggingface")
MOST_CACHED_BYTES = 10**6
"""A larger token file is that of the standard library, with which ``shoal pretrain`` times a step."""
STEPS_TOGETHER = 6
"""Enough for several rounds of deltas."""
USES_ALL_MEMBERS = """
from shoal.elastic.stages import placement
placement.step_s = lambda plan, cluster: 1 / len(plan.peers)
"""
"""A prelude with which a pool of 81679313 gives the friend layers, as it would with a large model."""
CHOOSES_DELTAS = "tuning.PERIODS = (2,); tuning.LOCAL_MARGIN = 0.001\n"
"""A prelude with which 81679313 chooses as on a slow link."""
PRELUDES = {"stages": USES_ALL_MEMBERS, "three": GIVES_ALL_SAMPLES}
NAMED_HOST = f"import socket; socket.gethostname = lambda: {HOST!r}\n"
STORES_THE_REST = """
import sys
import cloudpickle
from unittest import mock
from shoal.api import rewards
from shoal.data.hub_datasets import copies, names
from shoal.launcher import relay_consent

def shortest(completions, **columns):
    return [-len(completion) for completion in completions]

with mock.patch.object(sys, "path", []):
    rewards.names_of(shortest)
with mock.patch.object(relay_consent, "_typed_line", return_value="y"):
    relay_consent._ask(print)
copies.fetch(names.parse("zoo/clothes"), key="DATA", default_splits=["train"], fields=["image", "kind"])
"""
"""A prelude for the files that take a notebook, a terminal behind a router, and a model of images."""


def store(name: str, members: Homes) -> None:
    """Play the run `name` in `ROOT`, and copy the homes to `HOMES`."""
    run = members.run
    for file in run.files:
        _write_input(ROOT / HOST / file)
    members.date_files()
    if name == "lent":
        _train_with_a_lent_machine(members)
    elif name == "dataset":
        _finish_before_the_friend_joins(members)
    elif run.friend is not None:
        _train_together(members, run.friend, PRELUDES.get(name, ""))
    elif run.interrupted:
        host = members.start(HOST, *run.words, f"--steps={HOSTED_STEPS}")
        until(host, "step")
        stop(host)
    else:
        _output(members.start(HOST, *run.words, f"--steps={FIRST}"))
    if run.evaluated:
        _output(members.start(HOST, "evaluate", members.folder(HOST), "--max-tokens=6"))
    for file in ROOT.glob("*/cache/shoal/*.tokens"):
        if file.stat().st_size > MOST_CACHED_BYTES:
            file.unlink()
    for file in ROOT.glob("*/**/.gitignore"):
        if file.read_text() == "*\n":  # git would not add its folder
            file.unlink()
    shutil.rmtree(HOMES / name, ignore_errors=True)
    shutil.copytree(ROOT, HOMES / name, ignore=shutil.ignore_patterns(*LEFT_OUT))


def _train_together(members: Homes, arguments: tuple[str, ...], prelude: str) -> None:
    if "--private" in members.run.words:
        _write_input(ROOT / FRIEND / "bob.jsonl")
    host = members.start(HOST, *members.run.words, f"--steps={HOSTED_STEPS}", prelude=prelude)
    invitation = until(host, "invitation")["invitation"]
    friends = []
    for member in members.run.members[1:]:
        friends.append(members.start(member, "join", invitation, f"--name={member}", *arguments, prelude=prelude))
        until(friends[-1], "step")
    for _ in range(STEPS_TOGETHER - 1):
        until(friends[-1], "step")
    stop(*friends, host)


def _train_with_a_lent_machine(members: Homes) -> None:
    invitation = json.loads(_output(members.start(HOST, "borrow", prelude=NAMED_HOST)))["invitation"]
    (ROOT / FRIEND / STANDING_INVITATION).write_text(invitation)
    lender = members.lend(prelude=CHOOSES_DELTAS)
    host = members.start(HOST, *members.run.words, f"--steps={HOSTED_STEPS}", prelude=CHOOSES_DELTAS)
    for _ in range(STEPS_TOGETHER):
        until(lender, "step")
    stop(host)
    until(lender, "summary")
    lender.send_signal(signal.SIGINT)
    lender.communicate()


def _finish_before_the_friend_joins(members: Homes) -> None:
    """The data is on a Hub. The friend is sent the last model and the best one."""
    with pytest.MonkeyPatch.context() as patch, hub_repositories.serving(ROOT / "huggingface", patch) as hub:
        hub.add("zoo/sums", {"train.jsonl": lines(RECORDS["anna.jsonl"]), "test.jsonl": lines(RECORDS["other.jsonl"])})
        hub.add("zoo/clothes", {"train.parquet": _images(ROOT / "huggingface/images")})
        variables = {"HF_ENDPOINT": hub.address, "HF_HUB_OFFLINE": "0", "HF_HUB_DISABLE_XET": "1"}
        online = f"import os; os.environ.update({variables!r})\n"
        host = members.start(HOST, *members.run.words, f"--steps={FIRST}", "--serve", prelude=online)
        invitation = until(host, "invitation")["invitation"]
        while until(host, "checkpoint")["step"] < FIRST:
            pass
        _output(members.start(FRIEND, "join", invitation, f"--name={FRIEND}"))
        stop(host)
        _output(members.start(HOST, "cache", "--limit=7 GB", prelude=online + STORES_THE_REST))


def _images(folder: Path) -> bytes:
    images = [{"bytes": path.read_bytes(), "path": path.name} for path in write_images(folder, 1, size=10)]
    features = datasets.Features(image=datasets.Image(), kind=datasets.ClassLabel(names=[*IMAGE_CLASSES]))
    return parquet(datasets.Dataset.from_dict({"image": images, "kind": [0, 1]}, features))


def _output(program: Program) -> str:
    output, errors = program.communicate()
    assert program.returncode == 0, errors
    return output


def _write_input(file: Path) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    if file.name in RECORDS:
        file.write_bytes(lines(RECORDS[file.name]))
    elif file.name in TEXTS:
        file.write_text(TEXTS[file.name], encoding="utf-8")
    else:
        shutil.copy(PROJECT / file.name, file)
