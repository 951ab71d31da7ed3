from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

import pytest

from shoal.errors import Diverged, UserError
from shoal.preparation.prepare import Prepared
from shoal.processes.logs import EventLog, last_session, last_versions, read_events
from shoal.runtime.worker import Report
from shoal.simulation.jobs import Recording, Rehearsal, rehearse, replay
from shoal.utils.installation import full_version
from shoal.utils.trace import Event

pytestmark = pytest.mark.system

Prepare = Callable[..., Prepared]


def _record(run: Prepared, **options: object) -> tuple[Recording, Rehearsal]:
    """Run in virtual time, with jitter, and read back what the logs on disk say."""
    found = rehearse(run.job, run.cluster, run.plan, folder=run.folder, **options)  # type: ignore[arg-type]
    for peer, trace in found.traces.items():
        log = EventLog(run.folder.events(peer), session=f"session {len(read_events(run.folder.events(peer)))}")
        for event in trace.events:
            log(event)
        log.close()
    logs = last_session({peer: read_events(run.folder.events(peer)) for peer in run.plan.peers})
    return _recording(run, logs), found


def _recording(run: Prepared, events: Mapping[str, Sequence[Event]]) -> Recording:
    return Recording(job=run.job, cluster=run.cluster, plan=run.plan, events=events, folder=run.folder)


def test_replay_of_a_whole_run_is_equal(prepared: Prepare) -> None:
    recording, _ = _record(prepared('simulate.jitter="exponential"', "run.checkpoint_every=3", "run.eval_every=2"))
    found = replay(recording)
    assert found.equal and (found.steps, found.workers, found.error) == (6, 2, None)
    assert found.facts == 2 * (6 + len({3, 6}))


def test_a_run_that_saved_by_the_clock_is_replayed_with_its_checkpoints(prepared: Prepare) -> None:
    """What the workers held at each is compared, too, though the replay takes another time."""
    run = prepared(
        'simulate.jitter="exponential"', "run.checkpoint_interval='1 ns'", 'mixing={name="hop", topology="ring"}'
    )
    recording, _ = _record(run)
    assert len(recording.saves) > 2
    found = replay(recording)
    assert found.equal and found.facts == 2 * (6 + len(recording.saves | {5}))


def test_replay_writes_nothing_into_the_run(prepared: Prepare) -> None:
    run = prepared("run.steps=2", "run.checkpoint_every=1")
    recording, _ = _record(run)
    before = {path: path.stat().st_mtime_ns for path in run.folder.root.rglob("*")}
    replay(recording)
    assert {path: path.stat().st_mtime_ns for path in run.folder.root.rglob("*")} == before


def test_first_difference_is_named(prepared: Prepare) -> None:
    recording, _ = _record(prepared("run.steps=3"))
    changed = {
        peer: [
            replace(e, fields={**e.fields, "loss": (1.5).hex()}) if _is(e, peer, "worker-1", 1) else e for e in events
        ]
        for peer, events in recording.events.items()
    }
    found = replay(replace(recording, events=changed))
    assert found.difference is not None and not found.equal
    assert (found.difference.peer, found.difference.step, found.difference.what) == ("worker-1", 1, "loss")
    assert "1.5 (0x1.8000000000000p+0) recorded" in str(found.difference)


def test_another_seed_is_found_at_the_first_step(prepared: Prepare) -> None:
    recording, _ = _record(prepared("run.steps=2"))
    job = recording.job
    other = job.model_copy(update={"run": job.run.model_copy(update={"seed": 1})})
    found = replay(replace(recording, job=other))
    assert found.difference is not None and found.difference.step == 0


@pytest.mark.parametrize(("version", "named"), [("0.6.0", r" \(0\.6\.0\)"), ("", "")])
def test_a_difference_is_put_down_to_another_version(prepared: Prepare, version: str, named: str) -> None:
    run = prepared("run.steps=1")
    recording, _ = _record(run)
    versions = last_versions({peer: read_events(run.folder.events(peer)) for peer in run.plan.peers})
    assert replay(replace(recording, versions={version})).equal
    other = replace(recording, job=run.job.with_values({"run.seed": 1}), versions=versions)
    assert versions == {full_version()}
    assert not replay(other).equal
    with pytest.raises(UserError, match=f"another version of Shoal{named} made this run"):
        replay(replace(other, versions={version}))


def test_killed_run_is_replayed_up_to_the_last_logged_step(prepared: Prepare) -> None:
    """The workers' logs end at different steps, and one in the middle of a line."""
    run = prepared()
    _record(run)
    for peer, lines in (("worker-0", 6), ("worker-1", 5)):
        path = run.folder.events(peer)
        kept = path.read_text().splitlines(keepends=True)[:lines]
        path.write_text("".join(kept) + '{"at":0.5,"kind":"st')
    logs = last_session({peer: read_events(run.folder.events(peer)) for peer in run.plan.peers})
    steps = {peer: sum(e.kind == "step" for e in events) for peer, events in logs.items()}
    assert 0 < steps["worker-1"] < steps["worker-0"] < 6
    found = replay(_recording(run, logs))
    assert found.equal and found.steps == steps["worker-0"]


def test_stopped_run_is_replayed_with_its_last_parameters(prepared: Prepare) -> None:
    run = prepared("run.steps=40", "run.log_every=1")
    told: list[Report] = []
    recording, found = _record(run, tell=told.append, should_stop=lambda: sum(r.kind == "step" for r in told) > 1)
    stopped_at = found.outcomes["worker-0"].step
    assert stopped_at < 40 and any(e.kind == "digest" for e in recording.events["worker-0"])
    again = replay(recording)
    assert again.equal and again.steps == stopped_at


def test_resumed_run_is_replayed_from_its_checkpoint(prepared: Prepare) -> None:
    run = prepared("run.steps=2", "run.checkpoint_every=2", 'schedule.name="constant"')
    _record(run)
    longer = run.job.model_copy(update={"run": run.job.run.model_copy(update={"steps": 4})})
    recording, _ = _record(replace(run, job=longer), resume=True)
    assert recording.first_step == 2
    found = replay(recording)
    assert found.equal and found.steps == 2


def test_a_run_with_a_server_is_replayed_in_its_order_of_pushes(prepared: Prepare) -> None:
    mixing = 'mixing={name="parameter-server", staleness=2}'
    recording, _ = _record(prepared(mixing, 'simulate.jitter="exponential"', "run.checkpoint_every=3"))
    found = replay(recording)
    assert found.equal and found.error is None


def test_a_run_with_adapted_shares_is_replayed(prepared: Prepare) -> None:
    """By times that the replay does not have."""
    run = prepared(
        "batch={size=8, micro=1, adapt_every=2}", 'simulate={straggler="worker-1", slowdown=4}', "run.steps=4"
    )
    recording, _ = _record(run)
    assert {tuple(e.fields["shares"].values()) for e in recording.events_of("shares")} == {(6, 2)}
    found = replay(recording)
    assert found.equal and found.error is None


def test_a_run_that_left_micro_batches_out_is_replayed(prepared: Prepare) -> None:
    """Which ones depends on times, and the replay has others."""
    run = prepared('batch={size=8, micro=1, drop_after="1 us"}', 'simulate.jitter="exponential"', "run.steps=3")
    recording, _ = _record(run)
    assert {e.fields["computed"] for e in recording.events_of("drop")} == {1}
    found = replay(recording)
    assert found.equal and found.error is None


@pytest.mark.parametrize(
    "mixing",
    [
        'name="hop", topology="complete", max_gap=3, backup=1, skip=3',
        'name="hop", topology="complete", staleness=2',
        'name="ad-psgd"',
        'name="ad-psgd", order="random"',
        'name="ad-psgd", count="common"',
    ],
)
def test_a_run_in_which_neighbours_are_left_behind_is_replayed(prepared: Prepare, mixing: str) -> None:
    """One that was stopped, too, whose replay makes more checkpoints than the run."""
    mixing = f"mixing={{{mixing}}}"
    run = prepared(
        mixing, 'simulate.jitter="exponential"', "run.steps=40", "run.log_every=1", "run.checkpoint_every=2", workers=3
    )
    told: list[Report] = []
    recording, found = _record(run, tell=told.append, should_stop=lambda: sum(r.kind == "step" for r in told) > 2)
    assert found.outcomes["worker-0"].step < 40
    assert recording.events_of("decision")
    again = replay(recording)
    assert again.equal and again.error is None


def test_a_run_whose_steps_followed_measured_times_is_replayed(prepared: Prepare) -> None:
    run = prepared('mixing={name="oscars", period=2}', 'simulate={straggler="worker-1", slowdown=4}', "run.steps=8")
    recording, _ = _record(run)
    steps = [e.fields["steps"] for e in recording.events_of("local-steps")]
    assert {"worker-0": 2, "worker-1": 1} in steps
    found = replay(recording)
    assert found.equal and found.error is None


def test_resumed_run_without_its_checkpoint_says_so(prepared: Prepare) -> None:
    recording, _ = _record(prepared("run.steps=3"))
    resumed = {peer: [Event(peer, "resume", 0.0, {"step": 2}), *events] for peer, events in recording.events.items()}
    with pytest.raises(UserError, match="that checkpoint is gone"):
        replay(replace(recording, events=resumed))


def test_timing_mode_leaves_nothing_to_compare(prepared: Prepare) -> None:
    recording, _ = _record(prepared("run.steps=2"), timing=True)
    with pytest.raises(UserError, match="nothing to compare"):
        replay(recording)


def test_run_without_a_step_cannot_be_replayed(prepared: Prepare) -> None:
    run = prepared()
    with pytest.raises(UserError, match="nothing to replay"):
        replay(_recording(run, {peer: [] for peer in run.plan.peers}))


def test_failure_of_the_run_itself_happens_again(prepared: Prepare) -> None:
    """A run that a defect of the model ended is replayed to the same end."""
    run = prepared("run.max_bad_steps=1", "optimizer.lr=1e30")
    recording, found = _record(run)
    assert isinstance(found.error, Diverged)
    again = replay(recording)
    assert again.equal and isinstance(again.error, Diverged) and str(again.error) == str(found.error)


def _is(event: Event, peer: str, wanted: str, step: int) -> bool:
    return peer == wanted and event.kind == "step" and event.fields["step"] == step
