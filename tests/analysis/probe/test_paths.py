"""A survey measures links on the path that training will take."""

from __future__ import annotations

import os
from dataclasses import replace
from typing import Any

import pytest

from analysis.probe.test_measure import SMALL
from shoal.analysis.probe import one_peer
from shoal.analysis.probe.measure import Spec
from shoal.cluster import Rule
from shoal.utils.trace import Event, Trace
from shoal.worlds import fast_links
from wrapper.loops import Loops

pytestmark = pytest.mark.system

PEERS = ("a", "b")


def engine_bytes_of_each_survey(rank: int, hosts: str, least_bytes_per_s: float) -> list[int]:
    """Also the surveys without an engine are listed, with 0."""
    sent, run = list[int](), one_peer.run_process

    def watched(*arguments: Any, **settings: Any) -> Any:
        events = list[Event]()
        found = run(*arguments, **settings, trace=Trace(on_event=events.append))
        sent.append(sum(event.fields["sent_bytes"] for event in events if event.kind == "fast-links"))
        return found

    spec = Spec(peers=PEERS, settings=SMALL, kinds=dict.fromkeys(PEERS, "cpu"), fast_links="always")
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(os.environ, "SHOAL_LAB_HOST", hosts[rank])
        patch.setattr(one_peer, "run_process", watched)
        patch.setattr(fast_links, "FAST", Rule(latency_s=10.0, bandwidth_bytes_per_s=least_bytes_per_s))
        one_peer.take_part(PEERS[rank], replace(spec, names={p: (p, hosts[n]) for n, p in enumerate(PEERS)}), print)
    return sent


def test_a_host_uses_its_engine_at_once_and_a_fast_island_in_a_second_survey() -> None:
    loops = Loops()
    try:
        for hosts, least, expected in [("xx", 1.0, [True]), ("xy", 1.0, [False, True]), ("xy", 1e15, [False])]:
            for sent in loops.run(2, engine_bytes_of_each_survey, hosts, least):
                assert isinstance(sent, list) and [nbytes > 0 for nbytes in sent] == expected, sent
    finally:
        loops.close()
