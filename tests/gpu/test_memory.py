"""What lives in the host's memory, and passes through a GPU, trains as it does on the GPU."""

from __future__ import annotations

from pathlib import Path

import pytest

from gpu.jobs import loss, train
from wrapper.loops import Loops

pytestmark = [pytest.mark.system, pytest.mark.gpu]

PLAIN = "model.args={vocab=256, layers=4, width=64, heads=2}"
CHOICES = {
    "offload": 'memory={name="offload"}',
    "window": 'memory={name="window"}',
    "both": 'memory={name="window", activations="0 B"}',
    "recomputed": "plan.recompute=true",
}


@pytest.mark.parametrize("choice", CHOICES)
@pytest.mark.parametrize("job", [(), ('plan={name="even"}',)], ids=["whole", "stages"])
def test_it_learns_the_same(loops: Loops, job_file: Path, device: str, choice: str, job: tuple[str, ...]) -> None:
    """The optimizer steps on the processor, which rounds in its own way."""
    there = train(loops, job_file, (PLAIN, *job, CHOICES[choice]), [device])
    assert loss(there) == pytest.approx(loss(train(loops, job_file, (PLAIN, *job), [device])), rel=2e-3)


def test_a_worker_of_one_kind_averages_with_one_of_another(loops: Loops, job_file: Path, card: str) -> None:
    """What arrives for a block goes where the block is."""
    gossip = 'mixing={name="gossip", topology="ring", bucket="16 KiB"}'
    found = train(loops, job_file, (PLAIN, gossip, CHOICES["window"]), [card, "cpu"])
    assert loss(found) == pytest.approx(loss(train(loops, job_file, (PLAIN, gossip), ["cpu"])), rel=2e-3)
