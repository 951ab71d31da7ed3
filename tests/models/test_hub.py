"""Models by their names on the Hub, against a local server that speaks its protocol."""

from __future__ import annotations

import hashlib
import json
import logging
import os
import re
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import nullcontext
from pathlib import Path
from queue import Queue
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from filelock import FileLock

from hubs import FIRST, SECOND, Server, hurry, serving
from shoal.club import published_files
from shoal.core import loading
from shoal.data.tokenizer import save_bytes
from shoal.errors import Notice, UserError
from shoal.export import licences
from shoal.export.export import export, newest
from shoal.hub import repositories
from shoal.job import load
from shoal.models import hugging_face
from shoal.preparation.prepare import prepare, read
from shoal.simulation.jobs import rehearse
from shoal.utils import progress

transformers = pytest.importorskip("transformers", reason="needs shoal[hf]")
library = pytest.importorskip("huggingface_hub", reason="needs shoal[hf]")


@pytest.fixture(scope="module")
def commits(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    made = {commit: tmp_path_factory.mktemp("commit") for commit in (FIRST, SECOND)}
    for seed, folder in enumerate(made.values()):
        torch.manual_seed(seed)
        config = transformers.GPT2Config(vocab_size=256, n_layer=1, n_embd=8, n_head=2, n_positions=16)
        transformers.GPT2LMHeadModel(config).save_pretrained(folder, max_shard_size="9KB")
        save_bytes(folder)
        for unneeded in ("pytorch_model.bin", "model.onnx", "consolidated.safetensors", "modeling.py"):
            (folder / unneeded).write_text("not needed")
    return made


@pytest.fixture
def server(commits: dict[str, Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    with serving(commits, tmp_path / "cache", monkeypatch) as made:
        yield made


def job_file(folder: Path, name: str = "owner/model") -> Path:
    (folder / "text.txt").write_text("to be or not to be, that is the question\n" * 40)
    (folder / "job.toml").write_text(
        f'model.pretrained = "{name}"\nmodel.adapt.name = "lora"\nbatch.size = 2\n'
        'data = { source = "files", files = ["text.txt"], sequence = 8 }\nrun = { steps = 1, eval_batches = 1 }\n'
    )
    return folder / "job.toml"


@pytest.mark.system
def test_planning_downloads_no_weights_and_loading_only_one_set(server: Server, tmp_path: Path) -> None:
    job = load(job_file(tmp_path))
    planned = loading.inspect_job(job, lambda seen: loading.model_digest(seen.model))
    assert {*server.downloaded} == {"config.json", "generation_config.json", "tokenizer.json", "tokenizer_config.json"}
    server.downloaded.clear()
    model: Any = loading.load(job).model
    assert sorted(server.downloaded) == sorted(path.name for path in server.commits[FIRST].glob("model*.safetensors*"))
    assert len(server.downloaded) > 2 and loading.model_digest(model) == planned
    expected = transformers.GPT2LMHeadModel.from_pretrained(server.commits[FIRST])
    assert torch.equal(model.get_input_embeddings().weight, expected.get_input_embeddings().weight)


@pytest.mark.system
def test_an_adapter_on_the_hub_is_continued_on_its_base(server: Server, tmp_path: Path) -> None:
    peft = pytest.importorskip("peft", reason="needs shoal[hf]")
    config = peft.LoraConfig(r=3, target_modules=["c_attn"], init_lora_weights=False, fan_in_fan_out=True)
    saved = peft.get_peft_model(transformers.GPT2LMHeadModel.from_pretrained(server.commits[FIRST]), config)
    saved.peft_config["default"].base_model_name_or_path, saved.peft_config["default"].revision = "owner/model", FIRST
    saved.save_pretrained(tmp_path / "adapter", save_embedding_layers=False)
    server.commits, server.main = {**server.commits, "c" * 40: tmp_path / "adapter"}, "c" * 40
    job = read(prepare(job_file(tmp_path, "owner/adapter"), workers=1, runs=tmp_path / "runs").folder).job
    assert (job.model.pretrained, job.model.revision, job.model.adapt.rank) == ("owner/model", FIRST, 3)
    ids = torch.arange(8)[None]
    torch.testing.assert_close(loading.load(job).model.eval()(ids).logits, saved.eval()(ids).logits)


@pytest.mark.system
def test_a_run_keeps_its_commit_when_the_branch_moves(server: Server, tmp_path: Path) -> None:
    file, runs = job_file(tmp_path), tmp_path / "runs"
    run = read(prepare(file, workers=1, runs=runs).folder)
    assert (run.job.model.pretrained, run.job.model.revision) == ("owner/model", FIRST)
    server.main, server.requests = SECOND, 0
    repositories._resolved.clear()  # as in a new process
    rehearse(run.job, run.cluster, run.plan, folder=run.folder).or_raise()
    assert prepare(file, overrides=["run.steps=2"], workers=1, runs=runs, resume=True).job.model.revision == FIRST
    found = newest(run.folder.checkpoints, None)
    export(run.job, found, tmp_path / "out", layout="huggingface")
    about = json.loads((tmp_path / "out" / "adapter_config.json").read_bytes())
    assert (about["base_model_name_or_path"], about["revision"]) == ("owner/model", FIRST)
    assert {path.parent.name for path in published_files.weights_of(run.job, tmp_path).values()} == {FIRST}
    assert server.requests == 0
    assert prepare(file, workers=1, runs=runs).job.model.revision == SECOND


def test_the_licence_is_downloaded_and_passed_on_to_members(server: Server, tmp_path: Path) -> None:
    published = shutil.copytree(server.commits[FIRST], tmp_path / "published")
    (published / "LICENSE").write_text("Do as you like.")
    (published / "README.md").write_text("---\nlicense: mit\n---\n")
    server.commits = {FIRST: published}
    job = load(job_file(tmp_path))
    assert licences.licence_fields(job) == {"license": "mit"}
    served = {published_files.name_of(label): file for label, file in published_files.weights_of(job, tmp_path).items()}
    assert licences.licence_files(job) == [served["LICENSE"]]


def test_a_local_folder_wins(server: Server, tmp_path: Path) -> None:
    (tmp_path / "owner").mkdir()
    (tmp_path / "owner" / "model").symlink_to(server.commits[SECOND])
    loading.load(load(job_file(tmp_path)))
    assert server.requests == 0


def test_a_timeout_of_decades_does_not_fail_a_download(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(repositories.library().constants, "HF_HUB_ETAG_TIMEOUT", 1_500_000_000)
    repositories.library.cache_clear()
    assert (repositories.snapshot("owner/model", None, "tokenizer", key="key") / "tokenizer.json").is_file()


def test_a_tokenizer_by_name(server: Server, tmp_path: Path) -> None:
    (tmp_path / "job.toml").write_text('data = { source = "files", files = ["t"], tokenizer = "owner/model" }')
    (tmp_path / "t").write_text("fish " * 2000)
    assert loading.load_corpus(load(tmp_path / "job.toml")).encode("fish") == list(b"fish")
    assert sorted(server.downloaded) == ["tokenizer.json", "tokenizer_config.json"]


@pytest.mark.system
def test_a_repository_whose_tokenizer_has_only_a_word_list(server: Server, tmp_path: Path) -> None:
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "to", "be", "or", "not"]
    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1, "intermediate_size": 8}
    transformers.BertForMaskedLM(transformers.BertConfig(vocab_size=9, **sizes)).save_pretrained(tmp_path / "bert")
    server.commits, server.main = {**server.commits, "c" * 40: tmp_path / "bert"}, "c" * 40
    (tmp_path / "bert" / "preprocessor_config.json").write_text("{}")
    with pytest.raises(UserError, match=r"has no tokenizer.*it does not read text"):
        repositories.snapshot("owner/model", None, "tokenizer", key="key")
    (tmp_path / "bert" / "vocab.txt").write_text("\n".join(words))
    assert loading.load_corpus(load(job_file(tmp_path))).encode("not to be") == [8, 5, 6]
    with pytest.warns(Notice, match="embeddings grow"):
        extended = loading.load(load(job_file(tmp_path), ['model.add_tokens=["<tool>"]']))
    assert extended.corpus.encode("be <tool>") == [6, 9]


@pytest.mark.system
@pytest.mark.parametrize(
    ("name", "revision", "said"),
    [
        ("gated", None, r"model\.pretrained: this model is gated.*request access at .*owner/gated.*HF_TOKEN"),
        ("unknown", None, "no such folder here, and no such repository"),
        ("model", "v9", r"model\.revision: owner/model has no such revision"),
        ("forbidden", None, r"refuses access \(Enable gated repositories for your token\).*permissions"),
    ],
)
def test_each_failure_has_its_own_line(server: Server, name: str, revision: str | None, said: str) -> None:
    with pytest.raises(UserError, match=said) as caught:
        repositories.snapshot(f"owner/{name}", revision, "weights", key="model.pretrained")
    assert "\n" not in str(caught.value)


def test_the_cache_serves_without_the_hub(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = repositories.snapshot("owner/model", None, "weights", key="key")
    repositories._resolved.clear()
    server.shutdown()
    server.server_close()
    with pytest.warns(Notice, match="using the cached copy"):
        assert repositories.snapshot("owner/model", None, "weights", key="key") == folder
    repositories._resolved.clear()
    monkeypatch.setattr(library.constants, "HF_HUB_OFFLINE", True)
    assert repositories.snapshot("owner/model", None, "weights", key="key") == folder
    with pytest.raises(UserError, match="not in the cache, and offline mode is on"):
        repositories.snapshot("owner/other", None, "config", key="key")


@pytest.mark.system
@pytest.mark.parametrize("is_followed", [True, False])
def test_a_download_is_shown_by_shoal_alone(
    server: Server, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], is_followed: bool
) -> None:
    """In the progress of the command, or on a line of its own."""
    monkeypatch.setattr("shoal.utils.waiting.QUIET_S", 0.02)
    shown = Queue[str]()
    if not is_followed:
        monkeypatch.setattr("shoal.utils.waiting.echo", lambda line, err: shown.put(line))

    def download_as_xet(*arguments: Any, tqdm_class: type, **options: Any) -> str:
        logging.getLogger("huggingface_hub.utils").warning("You are sending unauthenticated requests")
        rates = {"total_bytes_completion_rate": 1, "total_transfer_bytes_completion_rate": 1}
        report = SimpleNamespace(
            total_bytes=9e6, total_bytes_completed=4e6, total_transfer_bytes_completed=5e6, **rates
        )
        with XetDownloadProgressReporter(reconstruction_desc="", total=9e6, log_level=0, tqdm_class=tqdm_class) as xet:
            xet.update_progress(report)
            while not re.match(r"downloading owner/model: tokenizer.*json, 4 MB of 9 MB", shown.get(timeout=60)):
                pass
        return download(*arguments, tqdm_class=tqdm_class, **options)

    from huggingface_hub.utils._xet_progress_reporting import XetDownloadProgressReporter

    download = library.hf_hub_download
    monkeypatch.setattr(library, "hf_hub_download", download_as_xet)
    monkeypatch.setattr(logging.getLogger("huggingface_hub"), "handlers", [logging.StreamHandler()])
    with progress.shown_by(shown.put) if is_followed else nullcontext():
        repositories.snapshot("owner/model", None, "tokenizer", key="key")
    assert capsys.readouterr().err == ""


@pytest.mark.system
def test_another_process_is_waited_for_unless_it_is_suspended(server: Server, tmp_path: Path) -> None:
    etag = hashlib.sha256((server.commits[FIRST] / "tokenizer.json").read_bytes()).hexdigest()
    lock = tmp_path / "cache/.locks/models--owner--model" / f"{etag}.lock"
    partial = tmp_path / "cache/models--owner--model/blobs" / f"{etag}.12345678.incomplete"
    partial.parent.mkdir(parents=True)
    partial.touch()
    with ThreadPoolExecutor(1) as pool:
        with FileLock(lock):
            waiting = pool.submit(repositories.snapshot, "owner/model", None, "tokenizer", key="key")
            assert not wait([waiting], 0.5).done
            os.utime(partial, (0, 0))
            assert "another process has begun to download it" in str(waiting.exception(30))
        assert repositories.snapshot("owner/model", None, "tokenizer", key="key").name == FIRST


def test_building_gpt_neo_asks_for_no_kernel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    kernels, asked = pytest.importorskip("kernels"), list[Any]()
    monkeypatch.setattr(kernels, "get_kernel", lambda *args, **kwargs: asked.append(args))
    sizes = {"num_layers": 2, "hidden_size": 8, "num_heads": 2, "attention_types": [[["global", "local"], 1]]}
    (tmp_path / "config.json").write_text(json.dumps({"model_type": "gpt_neo", **sizes}))
    assert type(hugging_face.pretrained(tmp_path, skeleton=True)).__name__ == "GPTNeoForCausalLM"
    assert not asked


@pytest.mark.system
@pytest.mark.parametrize("limited", ["about", "config.json"])
def test_a_rate_limit_is_waited_out(
    server: Server, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], limited: str
) -> None:
    hurry(monkeypatch)
    server.refusals[limited] = 3
    assert (repositories.snapshot("owner/model", None, "config", key="key") / "config.json").is_file()
    assert capsys.readouterr().err.count("rate limit; for a higher one run `hf auth login`") == 1
