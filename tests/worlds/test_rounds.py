"""Successive starts of the same processes on one store."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from shoal.errors import PeerLost, UserError
from shoal.transport.engines import HashStore
from shoal.worlds import launch_secret
from shoal.worlds.rounds import join_round
from shoal.worlds.sealed_store import Forged, SealedStore

SECRET = "correct horse battery staple"


def test_each_round_has_its_own_token_and_store(tmp_path: Path) -> None:
    """Whatever the variables of the launcher say: only the number of processes is told."""
    store = HashStore()
    tokens = set[str]()
    with ThreadPoolExecutor(4) as pool:
        for size in (4, 4, 2, 3):
            joining = [
                pool.submit(
                    join_round, store, number, size, value=f"{number} of {size}", deadline=20.0, folders=[tmp_path]
                )
                for number in reversed(range(size))
            ]
            last, *_, first = [each.result() for each in joining]
            assert len({each.result().token for each in joining}) == 1
            assert first.values == {number: f"{number} of {size}" for number in range(size)} and not last.values
            assert not first.store.check(["run"])
            last.store.set("run", "found")
            assert first.store.get("run") == b"found"
            tokens.add(first.token)
    assert len(tokens) == 4
    assert not list(tmp_path.iterdir())


@pytest.mark.system
def test_missing_ranks_are_named(tmp_path: Path) -> None:
    store = HashStore()
    with ThreadPoolExecutor(2) as pool:
        first = pool.submit(join_round, store, 0, 4, deadline=0.3, folders=[tmp_path])
        third = pool.submit(join_round, store, 2, 4, deadline=0.3, folders=[tmp_path])
        for waiting in (first, third):
            with pytest.raises(PeerLost, match=r"'rank 1'.*did not come within 0.3 s; missing are 1, 3 of 4"):
                waiting.result()
    with pytest.raises(PeerLost, match=r"'rank 0'.*did not come within 0.1 s"):
        join_round(HashStore(), 1, 4, deadline=0.1)


def contents(store) -> bytes:
    """Everything that a stranger can read."""
    return b" ".join(key.encode() + b" " + store.get(key) for key in store.list_keys())


@pytest.mark.parametrize("typed", ["", SECRET])
def test_the_store_holds_no_secret_and_nothing_in_clear(typed: str, tmp_path: Path) -> None:
    store = HashStore()
    options = {"value": "my machine", "deadline": 20.0, "secret": typed, "folders": [tmp_path]}
    with ThreadPoolExecutor(2) as pool:
        first, second = pool.map(lambda number: join_round(store, number, 2, **options), range(2))
    first.store.set("system prompt", "be brief")
    assert second.store.get("system prompt") == b"be brief" and first.secret == second.secret
    for text in ("my machine", "system prompt", "be brief", first.secret, SECRET):
        assert text.encode() not in contents(store) and text.encode().hex().encode() not in contents(store)


@pytest.mark.system
@pytest.mark.parametrize(
    ("firsts", "strangers", "problem"),
    [
        (SECRET, "another sixteen characters", "wrong secret: that of rank 1 differs from that of rank 0"),
        (SECRET, "", "set for rank 0, but not for rank 1"),
        ("", "", "not set for rank 0, and rank 1 shares no private folder with it"),
    ],
)
def test_a_process_without_the_secret_is_told_so_and_takes_no_rank(
    firsts: str, strangers: str, problem: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys
) -> None:
    monkeypatch.setattr(launch_secret, "APPEAR_SECONDS", 0.0)
    store = HashStore()
    options = {"deadline": 20.0, "secret": firsts, "folders": [tmp_path]}
    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(join_round, store, 0, 2, **options)
        with pytest.raises(UserError, match=f"SHOAL_SECRET: {problem}; export the same SHOAL_SECRET on every"):
            join_round(store, 1, 2, value="stranger", deadline=20.0, secret=strangers)
        join_round(store, 1, 2, value="friend", **options)
        assert first.result().values[1] == "friend"
    assert f"still waiting for rank 1: SHOAL_SECRET: {problem}" in capsys.readouterr().err


@pytest.mark.system
def test_rank_0_ends_with_the_reason_why_a_rank_could_not_join() -> None:
    store = HashStore()
    with ThreadPoolExecutor(2) as pool:
        joining = [pool.submit(join_round, store, n, 2, deadline=1.5, secret=f"{SECRET} {n}") for n in range(2)]
        for each in joining:
            with pytest.raises(UserError, match="wrong secret"):
                each.result()


def test_a_recorded_answer_opens_no_later_round() -> None:
    """Otherwise a stranger could make a rank run an earlier job."""
    recorded = HashStore()
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda number: join_round(recorded, number, 2, deadline=20.0, secret=SECRET), range(2)))
        store = HashStore()
        second = pool.submit(join_round, store, 1, 2, deadline=20.0, secret=SECRET)
        answer = recorded.get(f"answer/{recorded.get('ask/1').decode()}")
        store.set(f"answer/{store.get('ask/1').decode()}", answer)
        assert isinstance(second.exception(), UserError)


def test_a_sealed_value_cannot_be_changed_or_moved() -> None:
    store = HashStore()
    sealed = SealedStore(store, SECRET, "round")
    sealed.set("job", "steps = 10")
    (name,) = store.list_keys()
    sealed.set("plan", "steps = 99")
    (other,) = set(store.list_keys()) - {name}
    value = store.get(name)
    for forgery in (store.get(other), value[:-1] + bytes([value[-1] ^ 1]), b"steps = 99", b""):
        store.set(name, forgery)
        with pytest.raises(Forged):
            sealed.get("job")
    assert not SealedStore(store, SECRET, "another round").check(["job"])


def test_a_secret_is_taken_only_from_a_file_that_others_cannot_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(launch_secret, "APPEAR_SECONDS", 0.0)
    with launch_secret.shared_secret("name", [tmp_path / "unwritable", tmp_path]) as secret:
        (file,) = tmp_path.iterdir()
        assert file.stat().st_mode & 0o777 == 0o600
        assert launch_secret.find_secret("name", [tmp_path]) == secret
        file.chmod(0o644)
        assert launch_secret.find_secret("name", [tmp_path]) == ""
    assert not file.exists()


def test_a_short_secret_is_refused_without_being_shown() -> None:
    with pytest.raises(UserError, match="SHOAL_SECRET: shorter than 16 characters") as error:
        launch_secret.typed_secret({"SHOAL_SECRET": "hunter2"})
    assert "hunter2" not in str(error.value)
    assert launch_secret.typed_secret({"SHOAL_SECRET": f"{SECRET}\r"}) == SECRET
