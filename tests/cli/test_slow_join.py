"""`shoal join` over a link on which the model takes longer than ``run.wait_deadline``."""

from __future__ import annotations

from pathlib import Path

import pytest

import friends
import pacing
from miniature import TEXT
from shoal.core.plan import Plan
from shoal.devices.heap import build_bytes
from simulation.lab.conftest import own_labs

pytestmark = pytest.mark.system

__all__ = ["own_labs"]

DEADLINE_S = 10
JOB = f"""
name = "pooled"
model = {{ factory = "gated:GPT", args = {{ vocab = 256, layers = 6, width = 512, heads = 4 }} }}
data = {{ source = "files", files = ["text.txt"], sequence = 4, held_out = 0.2 }}
batch = {{ size = 2, micro = 1 }}
optimizer.name = "adamw"
mixing = {{ name = "local-sgd", period = 100000 }}
[run]
steps = 100000
log_every = 1
eval_every = 0
sample = 0
threads = 1
peer_deadline = "30 s"
wait_deadline = "{DEADLINE_S} s"
"""
"""19 million parameters, whose state of 230 MB takes 18 s at 100 Mbit/s."""
GATED = "import pacing\nfrom shoal.models.gpt import GPT\npacing.install()\n"
"""The model's module. The memory of a forked command cannot be measured, and others have no gate by themselves."""


def peak_private_bytes(member: friends.Member) -> int:
    """The peak resident memory of the member's largest process, without libraries and other mapped files."""
    pids, peaks = [member.process.pid], list[int]()
    for pid in pids:
        for children in Path(f"/proc/{pid}/task").glob("*/children"):
            pids += map(int, children.read_text().split())
        status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
        if "VmHWM" in status:
            peaks.append(1024 * (int(status["VmHWM"].split()[0]) - int(status["RssFile"].split()[0])))
    return max(peaks)


@pytest.mark.timeout(400)
def test_a_slow_joiner_is_admitted_and_both_stay_within_planned_memory(
    own_labs: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "text.txt").write_text(TEXT * 100)
    (job := tmp_path / "job.toml").write_text(JOB)
    (tmp_path / "gated.py").write_text(GATED)
    monkeypatch.setenv("PYTHONPATH", f"{tmp_path}:{Path(pacing.__file__).parent}", prepend=":")
    gate = pacing.Gate(tmp_path)
    gate.hold(1)
    with friends.homes(tmp_path, "100 Mbps") as start:
        host = start("host", "host", str(job))
        invitation = host.invitation()
        host.until("step")
        guest = start("guest", "join", invitation, "--allow", "gated:GPT")
        admitted = host.until("members")
        gate.hold(admitted["step"] + 2)
        started = guest.until("start")
        host.from_now()
        gate.hold(admitted["step"] + 3)
        host.until("step")
        peaks = [peak_private_bytes(host), peak_private_bytes(guest)]

    assert started["at"] - admitted["at"] > DEADLINE_S
    assert [line["left"] for line in host.lines if line.get("kind") == "members"] == [[]]
    assert any(line.get("text", "").startswith("receiving the model") for line in guest.lines)
    plan = Plan.from_json((host.home / friends.RUN / "plan.json").read_text())
    assert max(peaks) <= plan.costs.memory_bytes + build_bytes()
