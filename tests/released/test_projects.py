"""Runs that a release has stored are replayed, explained, exported and resumed."""

from __future__ import annotations

import asyncio
import json
from concurrent.futures import Executor
from pathlib import Path
from unittest import mock

import pytest

from offline import offline
from released import projects, stored
from shoal.club import run_download
from shoal.errors import UserError

RECORDED = json.loads((projects.PROJECT / "went_on.json").read_text())

pytestmark = pytest.mark.xdist_group("released")


@pytest.mark.system
@pytest.mark.parametrize("name", projects.RUNS)
def test_a_stored_run_opens_and_goes_on(name: str, tmp_path: Path, steady: Executor) -> None:
    run, recorded = projects.RUNS[name], RECORDED["runs"][name]
    if run.adapted:
        pytest.importorskip("peft", reason="needs shoal[hf]")
    if run.open:
        with offline() as alone:
            if not alone:
                pytest.skip("needs a network of its own")
    found = steady.submit(projects.go_on, name, tmp_path).result()
    said = found["said"]

    assert found["exported"].keys() == recorded["exported"].keys(), said
    for file, tensors in recorded["exported"].items():
        assert found["exported"][file] == tensors | {"size": pytest.approx(tensors["size"], rel=1e-5)}, file
    assert "has changed" not in said["resume"]
    assert said["resume"].count(stored.NOTICE) == 1
    assert found["losses"] == stored.near(recorded["losses"]), said
    assert "a step took" in said["explain"], said
    stored.assert_replayed(said["replay"])


def test_joining_a_released_host_is_refused_with_both_versions(tmp_path: Path) -> None:
    listed = (projects.PROJECT / "stored/friends/job-open/1/network/luggage.json").read_bytes()
    porter = mock.Mock(fetch_bytes=mock.AsyncMock(return_value=listed))
    with pytest.raises(UserError, match=r"shoal 0\.1\.0 \(protocol 1\), and here is .*; ask the host to update"):
        asyncio.run(run_download.download_run(porter, mock.Mock(), "anna", home=tmp_path))
