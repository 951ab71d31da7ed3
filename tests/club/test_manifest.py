"""The artifacts that a joining machine downloads, and those that it refuses."""

from __future__ import annotations

import asyncio
import json
import shutil
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch

from lobbies import Run
from shoal.club.manifest import RunManifest, shelf
from shoal.club.packing import pack
from shoal.club.published_files import name_of
from shoal.club.run_download import DownloadedRun, download_run
from shoal.core import loading
from shoal.data.tokenizer import save_bytes
from shoal.errors import BadMessage, UserError
from shoal.hub.pieces import Artifact
from shoal.models.gpt import GPT
from shoal.preparation.prepare import Prepared, prepare
from shoal.utils import commit
from shoal.utils.installation import full_version
from tokenizing import template_of

pytestmark = pytest.mark.system

OWN = """
from torch import nn

class Net(nn.Embedding):
    def __init__(self, vocab): super().__init__(vocab, vocab)
"""


@pytest.fixture
def prepared(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., Prepared]:
    """A run on the host's machine."""
    folder = tmp_path / "host"
    folder.mkdir()
    monkeypatch.setenv("XDG_CACHE_HOME", str(folder / "cache"))
    (folder / "secret-name.txt").write_text("the quick brown fox jumps over the lazy dog. " * 60)
    (folder / "job.toml").write_text(
        'name = "tiny"\n[model]\nargs = { width = 8, layers = 1, heads = 1 }\n[data]\nsource = "files"\n'
        'files = ["*.txt"]\nsequence = 16\n[run]\nthreads = 7\n'
    )

    def make(*overrides: str) -> Prepared:
        return prepare(folder / "job.toml", overrides=overrides, workers=1, runs=folder / "runs")

    return make


def hand_over(
    hosted: Prepared, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, change: dict[str, Any] | None = None, **how: Any
) -> DownloadedRun:
    """The run as another machine downloads it."""
    pack(hosted, hosted.folder.root)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "guest-cache"))
    home = tmp_path / "guest"
    home.mkdir(exist_ok=True)

    async def meet() -> DownloadedRun:
        run = Run()
        host = await run.peer("host")
        store, catalogue = shelf(hosted.folder.root)
        if change is not None:
            manifest = json.loads((hosted.folder.root / "luggage.json").read_text())
            catalogue = store.put(json.dumps(manifest | change).encode())
        run.shelves[host.me]._held |= store._held
        guest = await run.peer("guest", "guest")
        try:
            return await download_run(guest.downloader, catalogue, host.me, home=home, **how)
        finally:
            await run.close()

    return asyncio.run(meet())


def test_a_newcomer_has_the_same_job_data_and_plan(
    prepared: Callable[..., Prepared], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hosted = prepared()
    seen: list[Any] = []
    corpus = loading.load_corpus(hosted.job).digest()
    taken = hand_over(hosted, tmp_path, monkeypatch, progress=lambda done, of, label: seen.append((label, done == of)))
    assert taken.plan == hosted.plan
    assert loading.load_corpus(taken.job).digest() == corpus
    same = {"folder": "", "data": hosted.job.data, "run": hosted.job.run.model_copy(update={"threads": None})}
    assert taken.job.model_copy(update=same) == hosted.job.model_copy(update=same)
    assert taken.job.run.threads is None
    assert taken.job.base == tmp_path / "guest"
    assert [label for label, whole in seen if whole] == ["manifest", "job", "plan", "tokens"]
    assert "host" not in taken.held["job"].read_text() and b"secret-name" not in taken.manifest


def test_validation_data_and_a_template_file_travel_without_their_names(
    prepared: Callable[..., Prepared], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("transformers", reason="needs shoal[hf]")
    template = "{% for m in messages %}{{ m.content }}|{% endfor %}"
    files = {"a.csv": "prompt,completion\nup,down\n", "b.csv": "prompt,completion\nin,out\n", "c.jinja": template}
    for name, text in files.items():
        (tmp_path / "host" / f"secret-{name}").write_text(text)
    data = 'source="records", files=["secret-a.csv"], validation=["secret-b.csv"], template="secret-c.jinja"'
    hosted = prepared(f"data={{{data}}}")
    digest = loading.load_corpus(hosted.job).digest()
    taken = hand_over(hosted, tmp_path, monkeypatch)
    shutil.rmtree(tmp_path / "host")
    corpus: Any = loading.load_corpus(taken.job)
    assert corpus.digest() == digest and template_of(taken.job).source == template
    (example,) = corpus.examples(5, held_out=True)
    assert (example.title, example.texts) == ("file 2, record 1", {"": [("in|", False), ("out\0", True)]})
    assert not any(b"secret" in path.read_bytes() for path in taken.held.values())


def test_a_joiner_receives_the_tokenizer_file(
    prepared: Callable[..., Prepared], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    library = pytest.importorskip("tokenizers")
    tokenizer = library.Tokenizer(library.models.WordLevel({"dog": 0, "fox": 1, "?": 2}, unk_token="?"))
    tokenizer.pre_tokenizer = library.pre_tokenizers.Whitespace()
    tokenizer.save(str(tmp_path / "host" / "my-words.json"))
    run = prepared("data.tokenizer=my-words.json")
    corpus = loading.load_corpus(run.job).digest()
    taken = hand_over(run, tmp_path, monkeypatch)
    received = loading.load_corpus(taken.job)
    assert received.digest() == corpus
    assert received.encode("dog fox cat") == [0, 1, 2]


@pytest.mark.parametrize("saved", ["one file", "several", "by torch", "of a module"])
def test_trained_weights_travel_as_data(
    saved: str, prepared: Callable[..., Prepared], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The newcomer has neither folder nor file, and begins with the same weights and the same tokens."""
    transformers = pytest.importorskip("transformers", reason="needs shoal[hf]")
    if saved == "of a module":
        net = GPT(vocab=256, sequence=16, layers=1, width=8, heads=1)
        torch.save(net.state_dict(), tmp_path / "host" / "net.pt")
        hosted = prepared("model.weights=net.pt")
    else:
        sizes = {"n_layer": 1, "n_embd": 8, "n_head": 1, "n_positions": 16, "vocab_size": 256}
        net = transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes))
        folder = tmp_path / "host" / "net"
        net.save_pretrained(folder, max_shard_size="2KB" if saved == "several" else "1GB")
        if saved == "by torch":
            (folder / "model.safetensors").unlink()
            torch.save(net.state_dict(), folder / "pytorch_model.bin")
        save_bytes(folder)
        adapt = "model.adapt={name='lora', rank=2, average='frozen-a'}"
        hosted = prepared("model={pretrained='net'}", adapt, "data.tokenizer=net")
    original = loading.load(hosted.job)
    taken = hand_over(hosted, tmp_path, monkeypatch)
    received = loading.load(taken.job)
    assert loading.describe(received.model) == loading.describe(original.model)
    assert received.corpus.digest() == original.corpus.digest()
    assert all(path.is_relative_to(tmp_path / "guest-cache") for path in taken.held.values())
    assert not [path for path in taken.held.values() if path.suffix in (".bin", ".pt")]


@pytest.mark.filterwarnings("ignore::shoal.errors.Notice")
def test_a_continued_adapter_and_added_tokens_travel_without_the_hosts_paths(
    prepared: Callable[..., Prepared], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    transformers, peft = (pytest.importorskip(name, reason="needs shoal[hf]") for name in ("transformers", "peft"))
    sizes = {"n_layer": 1, "n_embd": 8, "n_head": 1, "n_positions": 16, "vocab_size": 256}
    host = tmp_path / "host"
    transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes)).save_pretrained(host / "net")
    save_bytes(host / "net")
    config = peft.LoraConfig(r=3, target_modules=["c_attn"], init_lora_weights=False, fan_in_fan_out=True)
    saved = peft.get_peft_model(transformers.GPT2LMHeadModel.from_pretrained(host / "net"), config)
    saved.save_pretrained(host / "adapter", safe_serialization=False)
    settings = json.loads((host / "net/config.json").read_text()) | {"_name_or_path": str(host / "earlier")}
    (host / "net/config.json").write_text(json.dumps(settings))  # as transformers 4 saves it
    hosted = prepared("model={pretrained='adapter', add_tokens=['fox', '</tool>']}")
    original = loading.load(hosted.job)
    taken = hand_over(hosted, tmp_path, monkeypatch)
    downloads = [file for file in (tmp_path / "guest-cache").rglob("*") if file.is_file()]
    assert {"config.json", "adapter_config.json"} <= {file.name for file in downloads}
    assert [file.name for file in downloads if tmp_path.name.encode() in file.read_bytes()] == []
    host.rename(tmp_path / "elsewhere")
    received = loading.load(taken.job)
    assert loading.describe(received.model) == loading.describe(original.model)
    assert received.corpus.digest() == original.corpus.digest() and received.corpus.encode("fox") == [256]
    trained = {name: p for name, p in received.model.named_parameters() if p.requires_grad}
    assert len(trained) == 3
    assert all(torch.equal(trained[name], p) for name, p in saved.named_parameters() if p.requires_grad)


@pytest.mark.parametrize("name", ["../../x.json", "code.py", "a/b.json", ".json", "pytorch_model.bin"])
def test_unsafe_artifact_names_are_refused(name: str) -> None:
    with pytest.raises(ValueError, match="a file called"):
        name_of(f"pretrained/{name}")


def test_cached_tokens_are_not_downloaded(
    prepared: Callable[..., Prepared], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hosted = prepared()
    seen: set[str] = set()
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "guest-cache"))
    loading.load_corpus(hosted.job)
    (cached,) = (tmp_path / "guest-cache" / "shoal").iterdir()
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "host" / "cache"))
    taken = hand_over(hosted, tmp_path, monkeypatch, progress=lambda done, of, label: seen.add(label))
    assert seen == {"manifest", "job", "plan"}
    assert taken.held["tokens"] == cached


def test_another_torch_is_accepted_if_it_computes_alike_and_no_operators_are_captured(
    prepared: Callable[..., Prepared], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hosted = prepared()
    assert hand_over(hosted, tmp_path, monkeypatch, {"torch": "1.13"}).plan == hosted.plan
    reference = json.loads((hosted.folder.root / "luggage.json").read_text())["reference"]
    refusal = r"this run uses torch 1\.13, but this machine has 2\.\d+, and {}.* pip install \"torch==1\.13\.\*\""
    for other in ([], [1.01 * value for value in reference]):
        with pytest.raises(UserError, match=refusal.format("a small forward pass has other results")):
            hand_over(hosted, tmp_path, monkeypatch, {"torch": "1.13", "reference": other})
    monkeypatch.setattr(type(hosted.plan), "runs_operator_graph", True)
    with pytest.raises(UserError, match=refusal.format("the run's stages are captured operators")):
        hand_over(hosted, tmp_path, monkeypatch, {"torch": "1.13"})


def test_a_refused_friend_is_told_both_commits(
    prepared: Callable[..., Prepared], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hosts_commit = iter(["aaaaaaaa"])  # the manifest is written first
    monkeypatch.setattr(commit, "own_commit", lambda: next(hosts_commit, "bbbbbbbb"))
    with pytest.raises(UserError, match=r"uses shoal \S+ at commit a{8} .* here is \S+ at commit b{8} "):
        hand_over(prepared(), tmp_path, monkeypatch, {"protocol": 99})


def test_another_version_with_the_same_protocol_is_accepted(
    prepared: Callable[..., Prepared], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hosted = prepared()
    assert hand_over(hosted, tmp_path, monkeypatch, {"shoal": "9.9"}).plan == hosted.plan


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        (
            {"shoal": "9.9", "protocol": 99, "parcels": "in a form that is yet to come"},
            rf"shoal 9\.9 \(protocol 99\), and here is {full_version()} \(protocol \d+\); install version 9\.9"
            " from the same clone or wheel as the host",
        ),
    ],
)
def test_another_protocol_is_refused(
    prepared: Callable[..., Prepared],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    change: dict[str, Any],
    problem: str,
) -> None:
    with pytest.raises(UserError, match=problem):
        hand_over(prepared(), tmp_path, monkeypatch, change)
    assert not (tmp_path / "guest-cache").exists()


@pytest.mark.parametrize(
    "change",
    [
        {"shoal": 3},
        {"parcels": {}},
        {"parcels": {"job": {"size": 3, "pieces": ""}}},
        {"parcels": {"job": {"size": 3, "pieces": "~"}}},
    ],
)
def test_an_invalid_manifest_names_its_sender(
    prepared: Callable[..., Prepared], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, change: dict[str, Any]
) -> None:
    with pytest.raises(BadMessage, match="'host-7gjkuamh' at step 0: sent invalid data"):
        hand_over(prepared(), tmp_path, monkeypatch, change)


def test_user_code_must_be_present_allowed_and_build_the_same_model(
    prepared: Callable[..., Prepared], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "host" / "own_net_for_luggage.py").write_text(OWN)
    monkeypatch.setattr(sys, "path", [*sys.path])
    hosted = prepared("model.factory=own_net_for_luggage:Net", "model.args={}")
    sys.path.remove(str(tmp_path / "host"))  # the newcomer is another process, on another machine
    monkeypatch.delitem(sys.modules, "own_net_for_luggage")
    with pytest.raises(UserError, match=r"put own_net_for_luggage\.py into .*guest, and join again with --allow"):
        hand_over(hosted, tmp_path, monkeypatch)
    (tmp_path / "guest" / "own_net_for_luggage.py").write_text(OWN.replace("vocab, vocab", "vocab, 300"))
    with pytest.raises(UserError, match=r"model here: 'weight', trained in shape \(256, 256\), has shape \(256, 300\)"):
        hand_over(hosted, tmp_path, monkeypatch, allowed=["own_net_for_luggage:Net"])


def test_artifact_hashes_must_match_its_size() -> None:
    artifact = Artifact.of(b"abc").model_copy(update={"size": 10**9})
    with pytest.raises(ValueError, match="bytes of hashes"):
        artifact.hashes  # noqa: B018
    assert RunManifest(shoal="", torch="", corpus="", parcels={"job": artifact}).artifacts["job"] == artifact
