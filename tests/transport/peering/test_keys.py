from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from shoal.errors import UserError
from shoal.transport.peering.keys import (
    config_folder,
    fits,
    machine_secret,
    peer_name,
    public_key,
    secret_of,
    worker_secret,
)

RUN = b"run-one."


def test_a_machine_keeps_its_secret(tmp_path: Path) -> None:
    folder = tmp_path / "shoal"
    secret = machine_secret(folder)
    assert len(secret) == 32
    assert machine_secret(folder) == secret != machine_secret(tmp_path / "other")
    assert (folder / "key").stat().st_mode & 0o777 == 0o600
    assert [path.name for path in folder.iterdir()] == ["key"]


def test_processes_that_begin_together_make_one_secret(tmp_path: Path) -> None:
    with ThreadPoolExecutor(8) as pool:
        assert len(set(pool.map(lambda _: machine_secret(tmp_path / "shoal"), range(32)))) == 1


def test_the_folder_is_the_users(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    assert config_folder() == tmp_path / "shoal"
    monkeypatch.delenv("XDG_CONFIG_HOME")
    monkeypatch.setenv("HOME", str(tmp_path))
    assert config_folder() == tmp_path / ".config" / "shoal"


@pytest.mark.parametrize("mode", [0o640, 0o604, 0o666])
def test_a_key_that_others_may_read_is_refused(tmp_path: Path, mode: int) -> None:
    machine_secret(tmp_path)
    (tmp_path / "key").chmod(mode)
    with pytest.raises(UserError, match=f"key: others may read this key; type: chmod 600 {tmp_path}/key"):
        machine_secret(tmp_path)


@pytest.mark.parametrize("content", ["", "secret", "é" * 64, "0" * 63])
def test_what_is_no_key_is_refused(tmp_path: Path, content: str) -> None:
    (tmp_path / "key").write_text(content)
    (tmp_path / "key").chmod(0o600)
    with pytest.raises(UserError, match="not a valid key; delete it"):
        machine_secret(tmp_path)


def test_a_place_where_no_key_can_be_kept_is_named(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(UserError, match=f"{tmp_path}/file/shoal/key: the key cannot be stored here: Not a directory"):
        machine_secret(tmp_path / "file" / "shoal")


def test_each_worker_of_each_run_has_a_secret_of_its_own() -> None:
    machine = bytes(32)
    made = [worker_secret(machine, run, number) for run in (RUN, b"run-two.") for number in (0, 1)]
    assert len(set(made)) == 4
    assert worker_secret(machine, RUN) == made[0] != worker_secret(os.urandom(32), RUN)


def test_a_worker_finds_its_secret_by_its_name() -> None:
    machine = bytes(range(32))
    third = worker_secret(machine, RUN, 3)
    assert secret_of(peer_name("x", public_key(third)), machine, RUN) == third
    with pytest.raises(UserError, match="is not a worker of this machine"):
        secret_of(peer_name("x", public_key(third)), bytes(32), RUN)


def test_a_name_fits_one_key() -> None:
    key, other = (public_key(bytes([n]) * 32) for n in (1, 2))
    assert key.hex().startswith("8a88e3dd7409f195fd52db2d3cba5d72")  # RFC 8032's function, of 32 bytes 0x01
    name = peer_name("Team's MacBook.local", key)
    assert name == "team-s-macbook-local-rkeohxlu"
    assert fits(name, key)
    assert not fits(name, other)


@pytest.mark.parametrize("label", ["", "…", "-", "x" * 50, "ЖЖ", "a-", "../../etc"])
def test_any_label_makes_a_name_that_files_can_have(label: str) -> None:
    key = public_key(bytes(32))
    name = peer_name(label, key)
    assert fits(name, key) and len(name) <= 29
    assert all(letter.isascii() and (letter.isalnum() or letter == "-") for letter in name)
    assert name[0] != "-"


@pytest.mark.parametrize("name", ["", "rkeohxlu", "-rkeohxlu", "A-rkeohxlu", "a/b-rkeohxlu", "a--b-rkeohxlu"])
def test_a_name_that_nobody_is_given_fits_no_key(name: str) -> None:
    assert not fits(name, public_key(bytes([1]) * 32))
