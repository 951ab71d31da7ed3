"""The picture of a plan."""

from __future__ import annotations

from dataclasses import replace

from shoal import cluster as clusters
from shoal.analysis.report.planning import plan_lines
from shoal.core.plan import Costs, Edge, Load, Plan, Prediction, Route, Segment, Work
from shoal.utils.trace import Span

WORK = Work(forward_flops=1.0, backward_flops=2.0)
PLAN = Plan(
    routes=(
        Route(
            name="route-0",
            segments=tuple(Segment(name=d, device=d, ops=(d,), work=WORK) for d in ("worker-0", "worker-1")),
            share=1,
            edges=(Edge(value="v", source=0, targets=(1,), per_sample=1.0, fixed=0.0, dtype="float32", gradient=True),),
        ),
    ),
    blocks=(),
    sync=(),
    island={},
    costs=Costs(forward_flops=2.0, backward_flops=4.0),
    model_digest="",
    schedule="gpipe",
    micro=1,
)


def pictured(*spans: tuple[str, str, float, float]) -> list[str]:
    """Args: (peer, name, start, stop) of each span."""
    loads = {peer: Load(compute_s=1.0, send_s=1.0, sent_bytes=1.0, memory_bytes=1.0) for peer in PLAN.peers}
    told = tuple(Span(peer, "compute", *what) for peer, *what in spans)
    prediction = Prediction(step_s=36.0, source="rehearsal", loads=loads, spans=told)
    lines = plan_lines(replace(PLAN, prediction=prediction), clusters.local(2))
    return [line for line in lines if line.startswith(("  worker-0 0", "  worker-1 1"))]


def test_what_was_rehearsed_is_drawn() -> None:
    """A step of 36 seconds from second 100 on, two columns for each; updates and what comes later are not shown."""
    first = ("worker-0", "forward", 100.0, 103.0), ("worker-0", "backward", 130.0, 136.0)
    last = ("worker-1", "forward", 110.0, 113.0), ("worker-1", "backward", 113.0, 119.0)
    assert pictured(*first, *last, ("worker-0", "update", 136.0, 140.0), ("worker-0", "backward", 140.0, 141.0)) == [
        "  worker-0 0  0>>>>>" + " " * 54 + "0<<<<<<<<<<<",
        "  worker-1 1  " + " " * 20 + "0>>>>>0<<<<<<<<<<<",
    ]
    assert pictured(*first) == pictured() != pictured(*first, *last)
