from __future__ import annotations

import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from shoal.processes.external.gather import gathered
from shoal.processes.external.ranks import RankInfo
from shoal.worlds.rendezvous import keep_store


@pytest.mark.system
def test_rank_0_leaves_before_the_other_ranks(monkeypatch: pytest.MonkeyPatch) -> None:
    """torchrun ends all at the first failure, and the summary is the first process's."""
    ended = threading.Barrier(3)
    order: list[int] = []

    def work(rank: int) -> str:
        with gathered(RankInfo(rank=rank, size=3, local=rank), f"I am {rank}") as (meeting, start):
            ended.wait(20.0)
            if rank == 0:
                assert start.values == {n: f"I am {n}" for n in range(3)}
                time.sleep(0.2)  # writes its summary
        order.append(rank)
        return meeting.attempt

    with keep_store() as where, ThreadPoolExecutor(3) as pool:
        for key, text in where.environment().items():
            monkeypatch.setenv(key, text)
        attempts = set(pool.map(work, range(3)))
    assert order[0] == 0 and len(attempts) == 1 and where.attempt not in attempts
