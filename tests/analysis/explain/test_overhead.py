"""What is lost between spans is found in them."""

from __future__ import annotations

import pytest

from shoal.analysis.explain.graph import Computation, Graph, Transfer
from shoal.analysis.explain.resimulation import Handling


def test_pauses_and_late_messages_are_found_and_queues_are_not() -> None:
    """The link takes 0.1 s; most messages stand in a queue, and one pass waits for something else."""
    arrivals = [1.102, 2.102, 3.4, 4.5, 5.6]
    sent = [
        Transfer(source="a", target="b", name="x", nbytes=8, start=int(at), left=int(at), arrived=at) for at in arrivals
    ]
    starts = [*(at + 0.0003 for at in arrivals), 9.0]
    passes = [Computation(peer="b", lane="compute", name="forward", start=at, stop=at + 0.1) for at in starts]
    handling = Handling.of(Graph({"b": passes}, sent), lambda *_: 0.1)
    assert (handling.computation_s, handling.message_s) == pytest.approx((0.0003, 0.002))


def test_links_faster_than_the_cluster_file_have_no_overhead() -> None:
    sent = Transfer(source="a", target="b", name="x", nbytes=8, start=0.0, left=0.0, arrived=0.01)
    assert Handling.of(Graph({}, [sent]), lambda *_: 0.1) == Handling()
