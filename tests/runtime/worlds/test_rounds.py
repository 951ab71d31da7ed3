"""Successive starts of the same processes on one store."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from shoal.errors import PeerLost
from shoal.runtime.worlds.rounds import join_round
from shoal.transport.engines import HashStore


def test_each_round_has_its_own_token_and_store_prefix() -> None:
    """Whatever the variables of the launcher say: only the number of processes is told."""
    store = HashStore()
    tokens = set[str]()
    with ThreadPoolExecutor(4) as pool:
        for size in (4, 4, 2, 3):
            joining = [
                pool.submit(join_round, store, number, size, value=f"{number} of {size}", deadline=20.0)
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


@pytest.mark.system
def test_missing_ranks_are_named() -> None:
    store = HashStore()
    with ThreadPoolExecutor(2) as pool:
        first = pool.submit(join_round, store, 0, 4, deadline=0.3)
        third = pool.submit(join_round, store, 2, 4, deadline=0.3)
        for waiting in (first, third):
            with pytest.raises(PeerLost, match=r"'rank 1'.*did not come within 0.3 s; missing are 1, 3 of 4"):
                waiting.result()
    with pytest.raises(PeerLost, match=r"'rank 0'.*did not come within 0.1 s"):
        join_round(HashStore(), 1, 4, deadline=0.1)
