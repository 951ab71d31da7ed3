"""What the members of an elastic run, and the host of a lent machine, are told about an error."""

from __future__ import annotations

from pathlib import Path

import pytest

from shoal.errors import UserError
from shoal.hub.local_paths import problem_for_others, relative_path
from shoal.launcher import child, lending
from shoal.worlds.process_peers import blame

UNREADABLE = UserError(
    "cannot read /home/anna/clients/net.py", key="model.factory", file="/home/anna/job.toml", hint="look in /home/anna"
)


@pytest.mark.parametrize(
    ("problem", "told"),
    [
        ("cannot read /home/anna/a b/net.py: no such file", "cannot read net.py: no such file"),
        (r"denied: 'C:\Users\Anna Lee\net.py'", "denied: 'net.py'"),
        (r"denied: '\\server\anna\net.py'", "denied: 'net.py'"),
        ("~/clients/a.txt, and (/srv/anna/b.txt) differ", "a.txt, and (b.txt) differ"),
        ("int8/256 takes 3 MB/s at https://example.org/a/b", "int8/256 takes 3 MB/s at https://example.org/a/b"),
        ("1 / 2 of owner/model", "1 / 2 of owner/model"),
    ],
)
def test_a_problem_keeps_only_the_last_name_of_a_path(problem: str, told: str) -> None:
    assert problem_for_others(None, problem) == told


def test_members_get_neither_paths_nor_the_text_of_a_foreign_error() -> None:
    foreign = ValueError("token hf_abc is invalid")
    assert blame(foreign, "a", 3, elastic=True) == ("a", "has failed at step 3: ValueError; its own log says why")
    assert blame(UNREADABLE, "a", 3, elastic=True) == ("a", "has failed at step 3: model.factory: cannot read net.py")
    assert blame(UNREADABLE, "a", 3) == ("a", f"has failed at step 3: {UNREADABLE}")


def test_a_lent_machine_tells_its_host_no_path() -> None:
    assert lending._problem_for_host(child._fields_of(UNREADABLE), 2) == "model.factory: cannot read net.py"


@pytest.mark.parametrize(
    ("path", "start", "expected"),
    [
        ("/people/anna/project/models/base", "/people/anna/project", "./models/base"),
        ("/people/anna/models/base", "/people/anna/project", "../models/base"),
        ("/people/anna/base", "/people/bob", None),
        ("/storage/base", "/people/anna", None),
    ],
)
def test_a_relative_path_spells_out_neither_the_user_nor_the_whole_path(monkeypatch, path, start, expected):
    monkeypatch.setattr("getpass.getuser", lambda: "anna")
    assert relative_path(Path(path), Path(start)) == expected
