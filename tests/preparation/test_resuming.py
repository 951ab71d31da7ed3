"""Which run ``--resume`` continues, and which data may enter an elastic run."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from club.test_hosting import job
from resumed_jobs import mark_as_saved
from shoal.analysis.predict import settle
from shoal.club.hosting import begin
from shoal.club.joining import prepare_alone
from shoal.club.reachability import Reach
from shoal.core.loading import load_corpus
from shoal.errors import Notice, UserError
from shoal.preparation.prepare import Prepared, prepare, read
from shoal.runtime.worker import RunFolder

__all__ = ["job"]

Host = Callable[..., Prepared]


@pytest.fixture
def host(job: Path, monkeypatch: pytest.MonkeyPatch) -> Host:
    """``host("patients.txt", resume=True)`` prepares a hosted run, by default with private data."""
    monkeypatch.chdir(job.parent)
    for name in ("patients", "public", "clean"):
        Path(f"{name}.txt").write_text(f"a text about {name}. " * 90)

    def start(file: str, *more: str, resume: bool = False, private: bool = True) -> Prepared:
        overrides = [f'data.files=["{file}"]', f"data.private={str(private).lower()}", *more]
        return begin(job, label="host", overrides=overrides, resume=resume)

    return start


@pytest.mark.parametrize("private", [True, False])
def test_resume_picks_the_run_of_the_same_data(host: Host, private: bool) -> None:
    first = host("patients.txt", private=private)
    host("public.txt", private=private)
    assert host("patients.txt", resume=True, private=private).folder == first.folder


@pytest.mark.parametrize("private", [True, False])
def test_resume_follows_data_that_was_renamed(host: Host, private: bool) -> None:
    first = host("patients.txt", private=private)
    host("public.txt", private=private)
    Path("patients.txt").rename("renamed.txt")
    assert host("renamed.txt", resume=True, private=private).folder == first.folder


@pytest.mark.parametrize("private", [True, False])
def test_resume_with_other_data_is_refused_and_lists_the_runs(host: Host, private: bool) -> None:
    host("patients.txt", private=private)
    newest = host("public.txt", private=private)
    stored = newest.folder.job.read_text()
    with pytest.raises(UserError, match=r"runs/tiny-open/2 \(public.txt, .*runs/tiny-open/1 \(patients.txt, "):
        host("clean.txt", resume=True, private=private)
    assert newest.folder.job.read_text() == stored


def test_private_data_in_two_runs_needs_the_run_to_be_named(host: Host) -> None:
    first = host("patients.txt")
    host("patients.txt")
    with pytest.raises(UserError, match=r"in 2 runs, .*runs/tiny-open/2 .*runs/tiny-open/1 .*shoal host RUN --resume"):
        host("patients.txt", resume=True)
    assert begin(first.folder.root, label=None, resume=True).folder == first.folder


def test_private_data_is_recognised_by_its_contents_before_its_path(host: Host) -> None:
    first = host("patients.txt")
    host("public.txt")
    shutil.copyfile("patients.txt", "public.txt")
    assert host("public.txt", resume=True).folder == first.folder


def test_private_data_that_was_edited_stays_in_its_run(host: Host) -> None:
    first = host("patients.txt")
    host("public.txt")
    Path("patients.txt").write_text("fewer patients. " * 90)
    with pytest.warns(Notice, match="the data has changed since the run's last session"):
        assert host("patients.txt", resume=True).folder == first.folder


def test_a_named_run_keeps_its_shared_data_when_the_file_changes(host: Host) -> None:
    first = host("public.txt", private=False)
    digest = load_corpus(first.job).digest()
    shutil.copyfile("patients.txt", "public.txt")
    with pytest.warns(Notice, match="public.txt has been modified: the run continues with its own copy"):
        resumed = begin(first.folder.root, label=None, resume=True)
    assert load_corpus(read(resumed.folder).job).digest() == digest
    assert b"about patients" not in (first.folder.root / "network" / "served" / "tokens").read_bytes()


def test_a_private_run_is_not_resumed_as_one_that_shares_its_data(host: Host) -> None:
    first = host("patients.txt")
    with pytest.raises(UserError, match="no run of this name shares this data"):
        host("patients.txt", resume=True, private=False)
    with pytest.raises(UserError, match="the members have joined with the other value"):
        begin(first.folder.root, label=None, resume=True, overrides=["data.private=false"])


def test_a_run_folder_holds_no_private_data(host: Host) -> None:
    files = [path for path in host("patients.txt").folder.root.rglob("*") if path.is_file()]
    assert files and not any(b"about patients" in path.read_bytes() for path in files)


def test_a_private_run_that_has_moved_takes_no_other_file_of_the_same_name(host: Host, tmp_path: Path) -> None:
    moved = tmp_path / "other" / "runs" / "tiny-open" / "1"
    moved.parent.mkdir(parents=True)
    host("public.txt").folder.root.rename(moved)
    Path("public.txt").unlink()
    shutil.copyfile("patients.txt", tmp_path / "other" / "public.txt")
    options = {"label": None, "workers": None, "reach": Reach()}
    with pytest.raises(UserError, match=r"is not the data that it had; .* --data PATH"):
        prepare_alone(RunFolder(moved), **options)
    assert prepare_alone(RunFolder(moved), data=["clean.txt"], **options).job.data.files == [f"{tmp_path}/clean.txt"]


@pytest.mark.parametrize(
    ("alone", "hosted", "name"),
    [
        ((), ("mixing.period=2",), "adaptive"),
        (("mixing.policy=lossless",), (), "adaptive"),
        (("mixing.name=all-reduce",), (), "all-reduce"),
    ],
)
def test_a_run_that_is_hosted_later_synchronises_as_a_new_one_would(
    job: Path, alone: tuple[str, ...], hosted: tuple[str, ...], name: str
) -> None:
    runs = job.parent / "runs"
    mark_as_saved(prepare(job, runs=runs, overrides=alone, workers=1, settle=settle).folder)
    resumed = begin(job, label="host", runs=runs, overrides=hosted, resume=True)
    assert resumed.resume and resumed.job.mixing.name == name
    assert resumed.job.mixing == begin(job, label="host", runs=runs, overrides=[*alone, *hosted]).job.mixing
