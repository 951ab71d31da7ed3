"""One script for the lab and for virtual time: what it means for devices and links, and how a run takes it."""

from __future__ import annotations

import math
from collections.abc import Callable
from pathlib import Path

import pytest

from shoal.errors import PeerLost
from shoal.planners import planning
from shoal.preparation.prepare import Prepared
from shoal.runtime.worker import Report
from shoal.simulation.jobs import Rehearsal, planned, rehearse
from shoal.simulation.lab import Change, load_script
from shoal.simulation.virtual.faults import Arrive, Crash, Freeze, FullDisk, Part, Partition, Strain
from simulation.lab.hosts import make
from worlds.clusters import flat

pytestmark = pytest.mark.system

Prepare = Callable[..., Prepared]

A, B, C, D = "p0000", "p0001", "p0002", "p0003"


def test_what_happens_to_a_host_happens_to_its_devices() -> None:
    cluster = flat(4, hosts=[0, 0, 1, 2])
    changes = [
        Change(do="pause", at=1.0, host="h0000"),
        Change(do="resume", at=3.0, host="h0000"),
        Change(do="crash", at=4.0, host="h0001"),
        Change(do="join", at=5.0, host="h0001"),
        Change(do="leave", at=6.0, host="h0002"),
        Change(do="fill-disk", at=7.0, host="h0001"),
        Change(do="kill", at=8.0, host="h0001"),
        Change(do="pause", at=9.0, host="h0000"),
        Change(do="jump-clock", at=9.0, host="h0000", by=3600.0),
    ]
    assert planned(changes, cluster) == [
        Freeze(A, 1.0, 2.0),
        Freeze(B, 1.0, 2.0),
        Crash(C, at=4.0),
        Arrive(C, 5.0),
        Part(D, 6.0),
        FullDisk(C, 7.0, 1.0),
        Crash(C, at=8.0, silent=True),
        Crash(A, at=9.0, silent=True),
        Crash(B, at=9.0, silent=True),
    ]


def test_cuts_last_until_they_are_mended_link_by_link() -> None:
    cluster = flat(3)
    changes = [
        Change(do="cut", at=1.0, host="h0000"),
        Change(do="cut", at=2.0, from_="h0000", to="h0001"),
        Change(do="heal", at=5.0, from_="h0001", to="h0000"),
        Change(do="cut", at=6.0, groups=(("h0002",),)),
        Change(do="heal", at=9.0, host="h0002"),
    ]
    found = planned(changes, cluster)
    assert all(isinstance(fault, Partition) for fault in found)
    cuts = {(f.at, f.at + f.seconds): {tuple(sorted(link)) for link in f.links} for f in found}  # type: ignore[union-attr]
    assert cuts == {(1.0, 5.0): {(A, B)}, (1.0, 9.0): {(A, C)}, (6.0, 9.0): {(B, C)}}


def test_a_links_figures_add_up_until_they_are_restored() -> None:
    changes = [
        Change(do="set", at=1.0, from_="h0000", to="h0001", one_way=True, bandwidth=1e5),
        Change(do="set", at=2.0, from_="h0000", to="h0001", one_way=True, loss=0.1, corrupt=0.1),
        Change(do="restore", at=4.0, from_="h0000", to="h0001"),
        Change(do="set", at=5.0, from_="h0000", to="h0001", one_way=True, latency=0.3),
    ]
    link = frozenset({(A, B)})
    assert planned(changes, flat(2)) == [
        Strain(links=link, at=1.0, seconds=1.0, bandwidth=1e5),
        Strain(links=link, at=2.0, seconds=2.0, bandwidth=1e5, loss=pytest.approx(0.19)),  # type: ignore[arg-type]
        Strain(links=link, at=5.0, seconds=math.inf, latency=0.3),
    ]


def test_an_open_run_goes_on_with_whoever_is_there(prepared: Prepare, tmp_path: Path) -> None:
    """One crashes and comes back, one comes later; the person hears of one run."""
    job, cluster = prepared("run.steps=20", "run.log_every=5", workers=5).job, make(5)
    plan, told = planning.plan(job, cluster), list[Report]()
    quiet = rehearse(job, cluster, plan, timing=True).seconds
    changes = [
        Change(do="join", at=0.05 * quiet, host="h-3"),
        Change(do="crash", at=0.1 * quiet, host="h-1"),
        Change(do="join", at=0.2 * quiet, host="h-1"),
        Change(do="join", at=2.0 * quiet, host="h-2"),  # when all are done
    ]
    ran = rehearse(job, cluster, plan, faults=planned(changes, cluster), open=True, tell=told.append).or_raise()
    assert set(ran.outcomes) == {"h-0", "h-1", "h-3", "h-4"}
    assert len({outcome.digest for outcome in ran.outcomes.values()}) == 1
    assert [r.fields["step"] for r in told if r.kind == "step"][-1] == 20
    assert len([r for r in told if r.kind == "start"]) == 1
    joined = [e.fields["step"] for e in ran.traces["h-3"].events if e.kind == "start"]
    assert 0 < joined[0] < 20


def test_a_run_waits_for_a_paused_host_and_ends_with_a_killed_one(prepared: Prepare, tmp_path: Path) -> None:
    job, cluster = prepared("run.steps=3", workers=2).job, make(2)
    plan = planning.plan(job, cluster)

    def run(events: str) -> Rehearsal:
        (tmp_path / "faults.toml").write_text(events)
        changes = load_script(tmp_path / "faults.toml", list(cluster.hosts))
        return rehearse(job, cluster, plan, faults=planned(changes, cluster))

    quiet = rehearse(job, cluster, plan)
    event = f'[[event]]\nat = "{quiet.seconds / 2} s"\nhost = "h-1"\n'
    paused = run(event + 'do = "pause"\nfor = "5 s"\n').or_raise()
    assert paused.seconds == pytest.approx(quiet.seconds + 5.0, abs=0.1)
    assert {o.digest for o in paused.outcomes.values()} == {o.digest for o in quiet.outcomes.values()}
    killed = run(event + 'do = "kill"\n').error
    assert isinstance(killed, PeerLost)
    assert (killed.peer, killed.why) == ("h-1", "silent for 15 s")
    nobody = run(event.replace("h-1", "h-0") + 'do = "kill"\n' + event + 'do = "crash"\n').error
    assert "nobody is left" in str(nobody)


def test_a_full_disk_costs_a_checkpoint_and_no_run(prepared: Prepare) -> None:
    made, told = prepared("run.checkpoint_every=1", workers=2), list[Report]()
    plan, peer = made.plan, made.plan.peers[1]
    quiet = rehearse(made.job, made.cluster, plan).seconds
    full = [FullDisk(peer, at=0.3 * quiet, seconds=0.4 * quiet)]
    rehearse(made.job, made.cluster, plan, faults=full, folder=made.folder, tell=told.append).or_raise()
    unsaved = [r.fields["text"] for r in told if r.kind == "unsaved"]
    assert unsaved and all(f"{peer} cannot write: No space left on device" in text for text in unsaved)
    saved = [r.fields["step"] for r in told if r.kind == "checkpoint"]
    assert saved[0] == 1 and saved[-1] == 6 and len(saved) < 6
