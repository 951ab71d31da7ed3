"""A local Hub fails while a model is downloaded, a dataset is copied, or a range of one is read."""

import json
import os
import random
import signal
import socket
import subprocess
import sys
import time

import huggingface_hub
import pytest

import hub_repositories
import hubs
from hubs import FIRST, Fault
from shoal.data.hub_datasets import copies, names
from shoal.data.hub_datasets.remote_files import RemoteFile
from shoal.errors import UserError
from shoal.hub import hub_requests, repositories

pytestmark = pytest.mark.system
WEIGHTS = random.Random(0).randbytes(5000)
TEXTS = [f"record {number}" for number in range(20)]
KINDS = [408, 429, 503, "cut", "silent"]
SAID = {408: "status 408", 429: "limits this machine's", 503: "status 503", "cut": "peer closed", "silent": "timed out"}


@pytest.fixture
def model(tmp_path, monkeypatch):
    """The server, and a function that downloads from it and checks the result."""
    (tmp_path / "config.json").write_text("{}")
    (tmp_path / "model.safetensors").write_bytes(WEIGHTS)
    monkeypatch.setattr("huggingface_hub.constants.DOWNLOAD_CHUNK_SIZE", 2000)

    def download():
        assert (
            repositories.snapshot("zoo/model", None, "weights", key="key") / "model.safetensors"
        ).read_bytes() == WEIGHTS

    with hubs.serving({FIRST: tmp_path}, tmp_path / "cache/hub", monkeypatch) as server:
        yield server, download


@pytest.fixture
def copy(tmp_path, monkeypatch):
    def download():
        path = copies.fetch(names.parse("zoo/web"), key="DATA", default_splits=["train"]).path
        assert [json.loads(line)["text"] for line in path.read_text().splitlines()] == TEXTS

    with hub_repositories.serving(tmp_path / "cache", monkeypatch) as server:
        server.add("zoo/web", hub_repositories.parquet_files(TEXTS, files=2, rows_per_group=10))
        yield server, download


@pytest.fixture
def ranges(tmp_path, monkeypatch):
    def read():
        file = RemoteFile(repository="zoo/web", commit=FIRST, path="train.parquet", size=len(WEIGHTS))
        assert file.read(10, 4000) == WEIGHTS[10:4000]

    with hub_repositories.serving(tmp_path / "cache", monkeypatch) as server:
        server.repositories["zoo/web"] = hub_repositories.Repository(commits={FIRST: {"train.parquet": WEIGHTS}})
        yield server, read


FILES = [("model", "GET .safetensors"), ("copy", "GET resolve 00001-of"), ("ranges", "GET resolve")]
DESCRIPTIONS = [("model", "/api/"), ("copy", "/api/")]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("subject", "on"), FILES + DESCRIPTIONS)
def test_a_passing_fault_is_outlasted(request, monkeypatch, subject, on, kind):
    server, download = request.getfixturevalue(subject)
    hubs.hurry(monkeypatch, timeout_s=0.1 if kind == "silent" else 60)
    server.fault = Fault(kind, on, times=1 if kind == "silent" else 2)
    download()
    assert server.fault.times == 0


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("subject", "on"), [*FILES, ("model", "/api/"), ("copy", "/tree/")])
def test_a_lasting_fault_ends_with_one_line_and_leaves_no_part(request, monkeypatch, tmp_path, subject, on, kind):
    server, download = request.getfixturevalue(subject)
    if subject == "copy" and on != "/tree/":  # so that short timeouts meet only the faulty file
        copies.Fetcher(names.parse("zoo/web"), "DATA", ()).select(["train"])
    hubs.hurry(monkeypatch, timeout_s=0.04 if kind == "silent" else 60, patience_s=0.05)
    server.fault = Fault(kind, on)
    with pytest.raises(UserError, match=SAID[kind]) as raised:
        download()
    assert "\n" not in str(raised.value)
    assert not [*tmp_path.rglob("*.incomplete"), *tmp_path.rglob("train*.jsonl")]


def test_a_listing_has_a_timeout_also_after_a_failed_connection(copy, monkeypatch):
    """The library then replaces its client."""
    server, _ = copy
    hubs.hurry(monkeypatch, timeout_s=0.04)
    server.fault = Fault("silent", "/tree/")
    connect = socket.create_connection

    def refuse_once(*arguments, **options):
        monkeypatch.setattr(socket, "create_connection", connect)
        raise ConnectionRefusedError

    monkeypatch.setattr(socket, "create_connection", refuse_once)
    with hub_requests.supervised(), pytest.raises(huggingface_hub.utils.httpx.ReadTimeout):
        list(huggingface_hub.HfApi().list_repo_tree("zoo/web", repo_type="dataset"))


PROGRAMS = {
    "model": "from shoal.hub.repositories import snapshot; snapshot('zoo/model', None, 'weights', key='key')",
    "copy": "from shoal.data.hub_datasets import copies, names;"
    "copies.fetch(names.parse('zoo/web'), key='DATA', default_splits=['train'])",
    "ranges": "from shoal.data.hub_datasets import remote_files;"
    "remote_files.RemoteFile(repository='zoo/web', commit='a' * 40, path='train.parquet', size=9).read(0, 9)",
}


@pytest.mark.skipif(sys.platform == "win32", reason="sends SIGINT")
@pytest.mark.parametrize(("subject", "on"), [FILES[0], ("copy", "bytes=4-"), FILES[2]])
def test_ctrl_c_ends_a_silent_download_and_leaves_no_part(request, tmp_path, subject, on):
    server, _ = request.getfixturevalue(subject)
    if subject == "copy":  # the records of a large file are requested apart from its footer, by a thread of Arrow's
        server.add("zoo/web", hub_repositories.parquet_files([WEIGHTS.hex()] * 20, files=1, rows_per_group=1))
    server.fault = Fault("silent", on, times=1)
    variables = {"HF_ENDPOINT": f"http://127.0.0.1:{server.server_port}", "HF_HUB_CACHE": str(tmp_path / "cache/hub")}
    variables |= {"HF_HUB_DOWNLOAD_TIMEOUT": "600", "HF_HUB_OFFLINE": "0", "HF_HUB_DISABLE_IMPLICIT_TOKEN": "1"}
    # As the command does. An uncaught interrupt would kill the process without waiting for Arrow's threads.
    script = f"try: {PROGRAMS[subject]}\nexcept KeyboardInterrupt: raise SystemExit(130)"
    command = [sys.executable, "-c", script]  # a fork would have read the variables already
    with subprocess.Popen(command, env=os.environ | variables, stderr=subprocess.PIPE, text=True) as program:
        try:
            deadline = time.monotonic() + 120
            while server.fault.times and program.poll() is None and time.monotonic() < deadline:
                time.sleep(0.01)
            program.send_signal(signal.SIGINT)
            _, errors = program.communicate(timeout=30)
        finally:
            program.kill()
    assert not server.fault.times and program.returncode == 130, errors
    assert not [*tmp_path.rglob("*.incomplete"), *tmp_path.rglob("*.jsonl")]
