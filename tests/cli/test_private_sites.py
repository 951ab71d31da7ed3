"""Sites with private data, as real commands in the lab: nothing of one site's file reaches another."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import transformers
from peft import PeftModel

from cli.test_joining import started, until, until_each
from forks import Program
from shoal.core import loading
from shoal.job.stored import load_stored
from shoal.processes.logs import read_events
from shoal.processes.preloading import pretrained_modules
from shoal.simulation import lab as labs
from simulation.lab.conftest import own_labs
from simulation.lab.hosts import make
from task_jobs import save_model, write_records
from wiretap import forms, found_in

pytestmark = pytest.mark.system

__all__ = ["own_labs", "started"]

SMOL = "HuggingFaceTB/SmolLM2-135M-Instruct"
MODELS = ["miniature", pytest.param(SMOL, marks=pytest.mark.slow)]
PLANTED = {
    "a": "cod swims very dull oak film grows fish",
    "b": "tree was fine cod name oak swims the",
    "c": "film grows fish dull very tree oak was",
}
RUN = "runs/private-open/1"
TINY = """
name = "private"
model.args = { vocab = 256, width = 8, layers = 1, heads = 1 }
run = { steps = 1000000, threads = 1, log_every = 1, checkpoint_every = 2 }
"""


class Sites:
    """Three hosts of a lab, each with a home folder and a file of records that repeat its planted text."""

    def __init__(self, lab: labs.Lab, root: Path, started: list[Program]) -> None:
        self._lab, self.root, self._started = lab, root, started
        for site, text in PLANTED.items():
            (root / site).mkdir()
            records = [{"text": f"{'a ' * (1 + n % 3)}{text} {'. ?'[n // 3]}"} for n in range(9)]
            write_records(root / site / self.file(site), records)

    @staticmethod
    def file(site: str) -> str:
        return f"clinic-{site}-notes.jsonl"

    def environment(self, site: str) -> dict[str, str]:
        own = {f"XDG_{name}_HOME": str(self.root / site / name.lower()) for name in ("CONFIG", "CACHE", "STATE")}
        hub = os.environ.get("HF_HOME", str(Path.home() / ".cache" / "huggingface"))
        return os.environ | own | {"HF_HOME": hub, "HF_HUB_OFFLINE": "1", "WIRETAP": str(self.root / "sent" / site)}

    def start(self, site: str, *words: str, **variables: str) -> Program:
        argv = self._lab.command(f"h-{[*PLANTED].index(site)}", [sys.executable, "-m", "wiretap", *words, "--json"])
        self._started.append(Program(argv, cwd=self.root / site, environment=self.environment(site) | variables))
        return self._started[-1]

    def leaks(self, site: str) -> set[tuple[str, str]]:
        """Where, and in which form, the site's text, file name or digest is in a message or at another site."""
        (stored,) = (self.root / site).glob("runs/*/1/job.toml")
        corpus = loading.load_corpus(load_stored(stored))
        ids = corpus.encode(text := f" {PLANTED[site]}")
        assert " ".join(map(str, ids)) in " ".join(map(str, corpus.train.batch([0])[0][0].tolist()))
        names = {"name": f"clinic-{site}", "digest": corpus.digest(), "digest of tokens": corpus.rows.digest}
        wanted = forms(text, ids) | {key: name.encode() for key, name in names.items()}
        places = [self.root / "sent", *(self.root / other for other in PLANTED if other != site)]
        return {(path.relative_to(self.root).parts[0], form) for path, form in found_in(places, wanted)}


@pytest.fixture
def sites(own_labs: None, tmp_path: Path, started: list[Program]) -> Iterator[Sites]:
    with labs.up(make(3, latency="5 ms", bandwidth="20 Mbps"), labs.Settings()) as lab:
        yield Sites(lab, tmp_path, started)


def settings(**values: object) -> list[str]:
    keys = {"data__sequence": 16, "data__held_out": 0.2, "batch__size": 3, "run__threads": 1, "run__sample": 2}
    keys |= {"model__adapt__name": "lora", "model__adapt__rank": 2, "run__peer_deadline": '"30 s"'}
    return [word for key, value in (keys | values).items() for word in ("--set", f"{key.replace('__', '.')}={value}")]


@pytest.mark.timeout(900)
@pytest.mark.parametrize("model", MODELS)
def test_three_sites_fine_tune_and_one_is_killed_in_a_secure_round(
    sites: Sites, shoal: Callable[..., Any], monkeypatch: pytest.MonkeyPatch, model: str
) -> None:
    if model == SMOL:
        from huggingface_hub import snapshot_download

        snapshot_download(SMOL, allow_patterns=["*.json", "*.txt", "model.safetensors"])  # the lab has no way out
    else:
        model = str(save_model(sites.root / "model", "llama", num_hidden_layers=1))
    chosen = settings(mixing__period=3, data__min_members=3, run__steps=9)
    monkeypatch.setenv("PRELOAD", " ".join(pretrained_modules()))
    host = sites.start("a", "finetune", model, sites.file("a"), "--host", "--private", *chosen)
    reports = until_each(host, "invitation", "waiting")
    invitation = reports["invitation"]["invitation"]
    assert reports["waiting"]["text"] == "waiting for members: 1 of 3 are in the run"
    second = sites.start("b", "join", invitation, "--data", sites.file("b"), "--name", "i")  # the host is h-0
    third = sites.start("c", "join", invitation, "--data", sites.file("c"), "--name", "j", KILL_FROM_STEP="5")
    baseline = until(second, "eval")
    summaries = [until(member, "summary") for member in (host, second)]
    assert [(member.communicate(), member.returncode)[1] for member in (host, second, third)] == [0, 0, -signal.SIGKILL]

    assert baseline["step"] == 0 and len({member["loss"] for member in baseline["members"].values()}) == 3
    assert [(summary["status"], summary["step"]) for summary in summaries] == [("done", 9)] * 2
    assert [*summaries[0]["digests"].values()] == [*summaries[1]["digests"].values()]
    results = summaries[0]["held_out_members"]
    assert len(results) == 2 and results == summaries[1]["held_out_members"]
    assert all(result["loss"] < baseline["members"][name]["loss"] for name, result in results.items())
    (log,) = (sites.root / "a" / RUN / "events").glob("*.jsonl")
    events = [*read_events(log)]
    assert [e.fields["updates"] for e in events if e.kind == "round"] == [3, 2, 2]
    assert [(e.fields["peer"][0], e.fields["exchange"]) for e in events if e.kind == "dropout"] == [("j", "vector")]

    for site in PLANTED:
        assert any(found_in([sites.root / "sent" / site], {"the worker's messages": b"report"}))
        assert sites.leaks(site) == set()

    monkeypatch.chdir(sites.root / "b")
    assert shoal("export", RUN, "--out", "adapter").status == 0
    loaded = PeftModel.from_pretrained(
        transformers.AutoModelForCausalLM.from_pretrained(model), sites.root / "b/adapter"
    )
    assert all(parameter.any() for name, parameter in loaded.named_parameters() if "lora_B" in name)


def test_the_inspection_finds_data_that_is_not_private(sites: Sites) -> None:
    data = f'source = "records", files = ["{sites.file("a")}"], sequence = 64'
    (sites.root / "a/job.toml").write_text(f"{TINY}data = {{ {data} }}\n")
    host = sites.start("a", "host", "job.toml")
    until(sites.start("b", "join", until(host, "invitation")["invitation"]), "start")
    assert {(place, form) for place in ("sent", "b") for form in ("ids as <u2", "digest")} <= sites.leaks("a")


def test_a_member_returns_with_its_data_and_keeps_the_text_of_its_error(sites: Sites) -> None:
    """The member's data source quotes a record in its error. The host waits whenever it is alone."""
    source = """
import os, torch
class Notes(torch.utils.data.Dataset):
    def __init__(self, files): self.text = open(files[0]).readline()
    def __len__(self): return 40
    def __getitem__(self, k):
        if os.path.exists("fail"): raise ValueError(self.text)
        ids = torch.tensor(list(self.text.encode()[:9]))
        return ids[:-1], ids[1:]
"""
    for site in "ab":
        (sites.root / site / "notes.py").write_text(source)
    data = f'source = "notes:Notes", files = ["{sites.file("a")}"], private = true, sequence = 8'
    (sites.root / "a/job.toml").write_text(f"{TINY}mixing = {{ period = 2, min_clients = 2 }}\ndata = {{ {data} }}\n")
    host = sites.start("a", "host", "job.toml")
    join = ["join", until(host, "invitation")["invitation"], "--allow", "notes:Notes"]
    refused = sites.start("b", *join)
    assert "join again with --data PATH" in refused.communicate()[1] and refused.returncode == 2
    member = sites.start("b", *join, "--data", sites.file("b"))
    until(member, "checkpoint")
    (fail := sites.root / "b/fail").touch()
    assert PLANTED["b"] in member.communicate()[1]
    fail.unlink()
    until(host, "checkpoint")
    paused = until(host, "waiting")["step"]
    member = sites.start("b", "join", RUN, "--allow", "notes:Notes")
    assert paused <= until(member, "start")["first_step"] <= paused + 1
    until(member, "step")
    member.send_signal(signal.SIGINT)
    assert until(member, "summary")["status"] == "stopped"
    until(host, "waiting")
    host.send_signal(signal.SIGINT)
    assert until(host, "summary")["status"] == "stopped"
    places = [sites.root / "sent", sites.root / "a"]
    wanted = {"text": PLANTED["b"].encode(), "name": b"clinic-b", "notice": b"its own log says why"}
    assert {form for _, form in found_in(places, wanted)} == {"notice"}
    assert sites.file("b") in (sites.root / "b" / RUN / "job.toml").read_text()
