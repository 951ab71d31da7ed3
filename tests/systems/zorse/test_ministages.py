"""How often parameters come to a device that holds two of its stages: see Zorse."""

from __future__ import annotations

import pytest

from shoal.core.plan import Page, Segment
from shoal.core.streaming import Passes
from shoal.utils import registry

STAGES, LAYERS = 4, 3


def loads(schedule: str, microbatches: int) -> float:
    """How often each layer of a device with all the stages is loaded in a step, on average."""
    page = Page(nbytes=8.0, gradient_bytes=8.0, saved_bytes=0.0, share=1 / LAYERS)
    room = {"name": "window", "room": 2 * LAYERS * 8}
    segments = [Segment(name=str(k), device="a", memory=room, pages=(page,) * LAYERS) for k in range(STAGES)]
    passes, loaded = Passes(segments, 1), 0.0
    for action in registry.strategy("schedule", schedule)(["a"] * STAGES, microbatches)["a"]:
        moves = passes.moves(segments[action.stage], action.kind, 1, 0)
        loaded += sum(move.nbytes for move in moves if move.lane == "to_device")
    return loaded / (STAGES * LAYERS * 8)


@pytest.mark.parametrize("microbatches", [1, 2, 5, 16])
def test_parameters_come_once_there_and_once_back(microbatches: int) -> None:
    """All stages there, and those back that are not among the two that were used last."""
    assert loads("ministages", microbatches) == (STAGES + STAGES - 2) / STAGES
    assert loads("gpipe", microbatches) >= microbatches


def test_a_stage_without_parameters_moves_nothing() -> None:
    """What joins the parts of a layer has none."""
    page = Page(nbytes=8.0, gradient_bytes=8.0, saved_bytes=4.0, share=1.0)
    first, join = (
        Segment(name=name, device="a", memory="offload", pages=own) for name, own in (("0", (page,)), ("1", ()))
    )
    passes = Passes([first, join], 1)
    assert passes.moves(join, "F", 1, 0) == passes.moves(join, "B", 1, 0) == ()
