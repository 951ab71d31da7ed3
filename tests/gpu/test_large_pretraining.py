"""A club's member pretrains 1.5B parameters with lean state, in miniature: see `gpu.scale_model`."""

import json
import signal

import pytest
import transformers

from cli.test_joining import machines, started
from gpu import club_member, scale_model
from gpu.test_rehearsal import COMPILING, Home, pretraining_words, read
from shoal.core.plan import Plan
from shoal.core.streaming import has_lean_state, offloads_weights

pytestmark = [pytest.mark.system, pytest.mark.timeout(1800)]

__all__ = ["machines", "started"]

SHALLOW = scale_model.LARGE | {"model.args.num_hidden_layers": 8}
EVENTS = """\
from gpu import club_member
club_member.train_together()
club_member.undo_rounds_every(4)
club_member.spike_in_company(8)
"""


def segment_of(folder):
    (plan,) = folder.glob("runs/*/1/plan.json")
    return Plan.from_json(plan.read_text()).routes[0].segments[0]


@pytest.mark.parametrize("micro", [1, 4])
def test_a_pass_moves_the_planned_bytes_and_never_waits_for_the_device(tmp_path, micro):
    home = Home(tmp_path, "4090", scale_model.LARGE_SCALE)
    home.prelude += "from gpu import club_member; club_member.count_passes()\n"
    settings = f"batch.micro={micro}", f"batch.size={3 * micro}", 'plan.compile="never"', "run.sample=0"
    try:
        home.run(*pretraining_words(tmp_path, *settings, model=SHALLOW), "--steps", 1)
    finally:
        home.programs[0].kill()
    segment = segment_of(tmp_path)
    assert has_lean_state(segment)
    _, *later = club_member.entries(tmp_path)
    assert len(later) == 2
    for counts in later:
        assert segment.traffic.pass_bytes + micro * segment.traffic.sample_bytes == pytest.approx(
            counts["bytes"], rel=0.2
        )
        assert counts["synchronisations"] == 0


@pytest.mark.slow
def test_the_limits_hold_through_a_join_an_undo_a_return_an_evaluation_and_an_export(machines, started, monkeypatch):
    """Two owners with a period of 2 keep the most state that a club's member does."""
    monkeypatch.delenv("SHOAL_DEVICE", raising=False)
    host = "3060-32"
    friend = "4090"
    computers = {name: machines(name) for name in (host, friend)}
    homes = {name: Home(each.home, name, scale_model.LARGE_SCALE) for name, each in computers.items()}
    reports = {host: [], friend: []}

    def start(name, *words):
        started.append(computers[name].start(*words, "--name", f"pc-{name}", prelude=homes[name].prelude + EVENTS))
        return started[-1]

    settings = ["mixing.name=adaptive", "mixing.period=2", "mixing.momentum=0.5", 'run.peer_deadline="60 s"']
    settings += ["batch.size=2", "run.checkpoint_every=4", "run.eval_every=4", "optimizer.lr=0.002"]
    words = pretraining_words(homes[host].folder, *settings, model=scale_model.LARGE)
    hosting = start(host, *words, "--steps", 100_000, "--host")
    read(hosting, reports[host], "invitation", 1)
    joining = start(friend, "join", reports[host][-1]["invitation"], "--json")
    steps = []
    while steps[:-4] == sorted(set(steps[:-4])):  # until an evaluation after the return
        read(joining, reports[friend], "step", len(steps) + 1)
        steps.append(reports[friend][-1]["step"])
        assert hosting.poll() is None, hosting.communicate()[1]
    for name, program in ((friend, joining), (host, hosting)):
        program.send_signal(signal.SIGINT)
        out, err = program.communicate()
        assert program.returncode == 130, err
        reports[name] += map(json.loads, out.splitlines()[:-1])
        assert COMPILING in [report.get("text") for report in reports[name]]
        assert any(report["kind"] == "eval" and report["step"] for report in reports[name])
        assert any("undone" in entry for entry in club_member.entries(homes[name].folder))
        assert [entry for entry in homes[name].entries() if "refused" in entry] == []
    assert offloads_weights(segment_of(homes[host].folder))
    (start_report, *_) = [report for report in reports[host] if report["kind"] == "start"]
    assert start_report["parameters"] == pytest.approx(1.5e9 / scale_model.LARGE_SCALE, rel=0.02)
    homes[host].run("export", "runs/text-open/1", "--out", "model")
    exported = transformers.AutoModelForCausalLM.from_pretrained(homes[host].folder / "model")
    assert exported.num_parameters() == start_report["parameters"]
