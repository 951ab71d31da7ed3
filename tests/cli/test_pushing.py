"""`shoal export --push` uploads to a local Hub, through the real `huggingface_hub`."""

import html
import json
import re
import shutil
from pathlib import Path

import huggingface_hub
import pytest
from markdown_it import MarkdownIt

import hub_repositories
from shoal.errors import Notice
from shoal.export.loading_code import LoadingCode
from shoal.hub import hub_requests
from shoal.roster.credentials import NetworkFolder
from shoal.roster.totals import Totals, WorkerRecord
from task_jobs import QUESTIONS, save_model, write_job, write_records

pytestmark = pytest.mark.system
RUN = "runs/job-virtual/1"
NAME = "anna/fish"


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    return tmp_path_factory.mktemp("project")


@pytest.fixture
def hub(shoal, project, tmp_path, monkeypatch):
    """The Hub, with a token that may write, beside a LoRA run that the module trains once."""
    monkeypatch.chdir(project)
    if not Path(RUN).exists():
        save_model(project / "model", "llama", num_hidden_layers=1)
        write_records(project / "secret.jsonl", QUESTIONS)
        keys = {"model.pretrained": str(project / "model"), "model.adapt.name": "lora", "data.source": "records"}
        keys |= {"data.files": ["secret.jsonl"], "data.sequence": 32, "data.pack": False, "data.held_out": 0.2}
        keys |= {"batch.size": 2, "run.steps": 1, "run.sample": 0}
        ran = shoal("simulate", write_job(project, keys), "--workers", 1)
        assert ran.status == 0, ran.err
    shutil.rmtree(Path(RUN, "export"), ignore_errors=True)
    with hub_repositories.serving(tmp_path / "cache", monkeypatch) as server:
        monkeypatch.setenv("HF_TOKEN", hub_repositories.WRITE_TOKEN)
        yield server


def test_the_card_credits_the_members_that_have_given_a_name_as_text(shoal, hub, tmp_path):
    names = {"a-aaaaaaaa": "Zoë | `x` <b>*y*</b> &lt; \\", "b-bbbbbbbb": "![](http://x.test) # --- $z$"}
    others = {"hostname-cccccccc": "", "troll-dddddddd": "an insult"}
    totals = Totals(work=dict(zip(names | others, (5.0, 3.0, 1.0, 1.0), strict=True)))
    totals.merge(WorkerRecord(peer=peer, name=name) for peer, name in (names | others).items())
    network = NetworkFolder(shutil.copytree(RUN, tmp_path / "run"))
    network.root.mkdir()
    totals.write(network.root, "a-aaaaaaaa")
    network.expel({"dddddddd": ""})
    ran = shoal("export", tmp_path / "run", "--out", tmp_path / "out")
    assert ran.status == 0, ran.err
    credits_text = huggingface_hub.ModelCard.load(tmp_path / "out/README.md").text.partition("## Contributors")[2]
    cells = re.findall(r"<td[^>]*>(.*)</td>", MarkdownIt().enable("table").render(credits_text))
    first, second = (html.escape(name, quote=False) for name in names.values())
    assert cells == [first, "50.0%", second, "30.0%"]


def test_a_push_creates_a_private_repository_without_paths_or_data(shoal, hub, project, tmp_path):
    out = tmp_path / "out"
    out.mkdir()
    shutil.copy("secret.jsonl", out)
    ran = shoal("export", RUN, "--push", NAME, "--out", out)
    assert ran.status == 0, ran.err
    assert ran.out.endswith(f"pushed it to {hub.address}/{NAME}, which is private\n")
    repository = hub.repositories[NAME]
    files = repository.files
    assert repository.is_private and len(repository.commits) == 2
    assert files.keys() - {".gitattributes"} == {path.name for path in out.iterdir()} - {"secret.jsonl"}
    assert files["adapter_model.safetensors"] == (out / "adapter_model.safetensors").read_bytes()
    assert "| held-out loss |" in huggingface_hub.ModelCard(files["README.md"].decode()).text
    for private in (str(project), "secret", QUESTIONS[0]["question"]):
        assert [name for name, content in files.items() if private.encode() in content] == []
    assert json.loads((out / "adapter_config.json").read_text())["base_model_name_or_path"] == "./model"


@pytest.mark.parametrize("options", [(), ("--merge",), ("--layout", "plain")])
def test_no_file_of_an_export_names_a_worker_or_an_absolute_path(shoal, hub, project, tmp_path, options):
    """The base model has been saved by a version of transformers that records where it came from."""
    config = project / "model" / "config.json"
    original = config.read_text()
    config.write_text(json.dumps(json.loads(original) | {"_name_or_path": "/home/anna/clients/base"}))
    try:
        ran = shoal("export", RUN, "--out", tmp_path / "out", *options)
    finally:
        config.write_text(original)
    assert ran.status == 0, ran.err
    for private in (str(project.parent), "anna", "worker-0"):
        assert [file.name for file in (tmp_path / "out").iterdir() if private.encode() in file.read_bytes()] == []


def test_an_export_that_fails_its_check_is_not_uploaded(shoal, hub, monkeypatch):
    monkeypatch.setattr(LoadingCode, "run", lambda *_: 1 / 0)
    ran = shoal("export", RUN, "--push", NAME)
    assert "the code in its card fails with ZeroDivisionError" in ran.err and not Path(RUN, "export").exists()
    assert ran.status == 2 and "--no-check" in ran.err and "adapter_config.json" not in hub.repositories[NAME].files
    assert shoal("export", RUN, "--push", NAME, "--no-check", "--force").status == 0
    assert f'path = "{NAME}"' in hub.repositories[NAME].files["README.md"].decode()


def test_a_public_repository_needs_the_option(shoal, hub):
    repository = hub.add(NAME, {".gitattributes": b""})
    ran = shoal("export", RUN, "--push", NAME, "--force")
    assert ran.status == 2 and "this repository is public" in ran.err and len(repository.commits) == 1
    assert shoal("export", RUN, "--push", NAME, "--public").out.endswith("which is public\n")
    ran = shoal("export", RUN, "--push", "club/fish", "--public", "--force", "--json", "--layout", "plain")
    assert json.loads(ran.out).items() >= {"url": f"{hub.address}/club/fish", "private": False}.items()
    assert not hub.repositories["club/fish"].is_private
    assert hub.repositories["club/fish"].files.keys() == {".gitattributes", "README.md", "model.safetensors"}


def test_another_model_is_replaced_only_by_force_and_stays_private(shoal, hub):
    earlier = {"adapter_model.safetensors": b"old", "adapter_config.json": b"{}", "LICENSE": b"mine"}
    repository = hub.add(NAME, earlier, is_private=True)
    assert "holds a model already" in shoal("export", RUN, "--push", NAME, "--merge").err
    with pytest.warns(Notice, match="stays private"):
        ran = shoal("export", RUN, "--push", NAME, "--merge", "--force", "--public")
    assert ran.status == 0 and ran.out.endswith("which is private\n")
    assert repository.files.keys() & earlier.keys() == {"LICENSE"}
    assert {"model.safetensors", "config.json", "tokenizer.json"} <= repository.files.keys()


@pytest.mark.parametrize(
    ("token", "options", "message"),
    [
        ("", ["--push", NAME], "you are not logged in"),
        ("hf_expired", ["--push", NAME], "does not accept your token"),
        ("hf_read", ["--push", NAME], "This token may only read"),
        ("hf_read", ["--push", "anna/older"], "This token may only read"),
        ("hf_write", ["--push", "ben/fish"], "logged in as anna, who cannot create repositories for ben"),
        ("hf_write", ["--push", "fish"], "write USER/NAME"),
        ("hf_write", ["--push", "anna/a--b"], "write USER/NAME"),
        ("hf_write", ["--public"], "add --push"),
    ],
)
def test_the_token_and_the_name_are_checked_before_the_export(shoal, hub, monkeypatch, token, options, message):
    hub.add("anna/older", {}, is_private=True)
    monkeypatch.setenv("HF_TOKEN", token)
    ran = shoal("export", RUN, *options)
    assert ran.status == 2 and ran.err.count("\n") == 1 and message in ran.err, ran.err
    assert not Path(RUN, "export").exists() and [*hub.repositories] == ["anna/older"]


def test_a_silent_hub_and_offline_mode_are_reported(shoal, hub, monkeypatch):
    monkeypatch.setattr(hub_requests, "ANSWER_S", 0.2)
    hub.silent_on = "GET"
    ran = shoal("export", RUN, "--push", NAME)
    assert ran.status == 2 and "check the connection" in ran.err
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", True)
    assert "unset HF_HUB_OFFLINE" in shoal("export", RUN, "--push", NAME).err


def test_a_failed_upload_keeps_the_export_and_can_be_repeated(shoal, hub):
    hub.forbidden = "PUT"
    ran = shoal("export", RUN, "--push", NAME)
    assert ran.status == 2 and "Storage limit reached" in ran.err and f"the export is in {RUN}/export" in ran.err
    assert Path(RUN, "export", "adapter_model.safetensors").is_file() and len(hub.repositories[NAME].commits) == 1
    hub.forbidden = None
    assert shoal("export", RUN, "--push", NAME, "--force").status == 0
    assert "adapter_model.safetensors" in hub.repositories[NAME].files
