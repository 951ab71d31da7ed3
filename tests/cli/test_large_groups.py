"""One invitation admits a large group, and the screens stay readable with it. Programs still get every member."""

from __future__ import annotations

import io
import json
import time
from contextlib import redirect_stdout
from dataclasses import replace
from types import SimpleNamespace

import pytest
from rich.console import Console

from shoal.analysis.report import Progress, summarize
from shoal.analysis.report.progress import JsonLines, Plain
from shoal.analysis.report.speed_up import SpeedUp
from shoal.launcher import events
from shoal.launcher.internal.connecting import RELAYED_S, RelayWatch
from shoal.launcher.internal.download_notes import DownloadNotes
from shoal.launcher.internal.notifier import MembershipNotifier
from shoal.launcher.internal.stalls import stall_cause
from shoal.launcher.invitation_texts import invitation_text
from shoal.launcher.terminal import Terminal
from shoal.processes.messages import Failure
from shoal.roster.credentials import MemberView, NetworkFolder, View
from shoal.runtime.worker import Outcome, Report, RunFolder
from shoal.transport.peering.admission import AdmissionControl, Admitted
from shoal.transport.peering.invitation import Contact, RunCredentials
from shoal.transport.peering.keys import peer_name, public_key

GROUP = [f"friend-{n:02}" for n in range(64)]
ME = GROUP[20]
FLOPS = dict.fromkeys(GROUP, 10.0) | {GROUP[7]: 2.0, GROUP[40]: 18.0}
WORK = "64 members, from friend-07 0.3% to friend-40 2.8%; this machine 1.6%"
START = Report(
    kind="start", fields={"peers": GROUP, "steps": 40, "first_step": 0, "parameters": 10, "tokens_per_step": 64}
)
STEP = Report(
    kind="step",
    fields={
        "step": 40,
        "loss": 2.0,
        "tokens_per_s": 100.0,
        "sent_bytes": 1,
        "received_bytes": 1,
        "seconds": 4.0,
        "flops": FLOPS,
        "computing_s": dict.fromkeys(GROUP, 1.0),
    },
)


def view(at: float = 0.0, **fields) -> View:
    others = tuple(MemberView(peer=peer, part="member", **fields) for peer in GROUP if peer != ME)
    return View(me=ME, address="", at=at, doing={}, others=others)


def shown(*reports: Report) -> tuple[Progress, list[str], list[dict]]:
    """The state after `reports`, their lines for people, and those for programs."""
    progress = Progress(clock=lambda: 0.0, speed_up=SpeedUp((ME,)))
    screen = io.StringIO()
    pipe = io.StringIO()
    for report in reports:
        progress(report)
        Plain(progress, Console(file=screen))(report)
        with redirect_stdout(pipe):
            JsonLines(progress)(report)
    return progress, screen.getvalue().splitlines(), [*map(json.loads, pipe.getvalue().splitlines())]


def test_one_invitation_admits_them_all_and_says_so() -> None:
    credentials = RunCredentials.new()
    host_key = public_key(bytes(32))
    host = AdmissionControl(peer_name("host", host_key), host_key, charter=credentials, part="member")
    invitation = credentials.invite(expires=int(time.time()) + 3600, contacts=[Contact(peer=host.me, address="")])
    for label in GROUP:
        key = public_key(label.encode().ljust(32))
        guest = AdmissionControl(peer_name(label, key), key, invitation=invitation, part="guest")
        assert host.admit(key, guest.greeting(host_key)) == Admitted(guest.me)
    text = invitation_text(credentials.invite(expires=0, contacts=[]), 3600)
    assert text.startswith("any number of machines can join with this command for 1 hour")


def test_a_step_names_the_extremes_and_this_machine() -> None:
    _, lines, objects = shown(START, STEP)
    assert lines[-1].endswith(f"({WORK})")
    assert objects[-1]["flops"] == FLOPS
    _, lines, _ = shown(START, STEP.with_fields({"flops": dict.fromkeys(GROUP, 1.0)}))
    assert lines[-1].endswith("(64 members, 1.6% each; this machine 1.6%)")


def test_members_of_a_pool_with_the_same_layers_share_a_line() -> None:
    layers = {peer: f"half {n % 2}" for n, peer in enumerate(GROUP[:8])}
    plan = Report(kind="plan", fields={"step": 0, "steps": 40, "epoch": 1, "layers": layers, "spares": GROUP[8:]})
    assert shown(plan)[1][1:] == [
        "  friend-00, friend-02, friend-04, friend-06  half 0",
        "  friend-01, friend-03, friend-05, friend-07  half 1",
        "  friend-08, friend-09, friend-10 and 53 others  spare",
    ]


def test_the_summary_counts_the_members_and_its_file_names_them(tmp_path) -> None:
    folder = RunFolder(tmp_path).make()
    outcome = Outcome(
        peer=ME,
        step=40,
        stopped=False,
        train_loss=2.0,
        eval_loss=2.0,
        digest="",
        seconds=4.0,
        sent_bytes=1,
        received_bytes=1,
        checkpoint=None,
        missing=tuple(GROUP[30:]),
    )
    failures = [Failure(peer=peer, code="peer-lost", text="silent", exit_status=3) for peer in GROUP[30:]]
    progress, _, _ = shown(START, STEP)
    summary = summarize(
        progress, name="job", folder=folder, world="open", outcomes={ME: outcome}, failures=failures, command="shoal"
    )
    assert f"work        {WORK}" in summary.lines()
    assert max(line.count("friend-") for line in [*summary.lines(), *summary.complaints()]) == 3
    summary.write(folder)
    stored = json.loads(folder.summary.read_text())
    assert ([*stored["work_shares"]], stored["missing"]) == (GROUP, GROUP[30:])


def test_members_that_come_and_go_together_are_counted(tmp_path) -> None:
    lines: list[str] = []
    network = NetworkFolder(tmp_path).make(RunCredentials.new())
    notifier = MembershipNotifier(network, SimpleNamespace(note=lines.append), None, joined=False)
    for members in (GROUP[:2], GROUP[1:]):
        notifier._report_members({*members})
    assert lines == ["friend-02, friend-03, friend-04 and 59 others joined, friend-00 left: 63 in the run"]
    newcomer = replace(view(), doing={"newcomer": True}, others=())
    assert stall_cause(newcomer, GROUP).endswith("dialling friend-00, friend-01, friend-02 and 61 others")


@pytest.mark.parametrize("as_json", [False, True])
def test_downloads_and_relayed_paths_take_few_lines_but_programs_get_each(capsys, as_json) -> None:
    with Terminal(as_json=as_json) as terminal:
        downloads = DownloadNotes(lambda text, data: terminal(events.Note(text, data)))
        relays = RelayWatch()
        for second in range(0, 100, 10):
            seen = view(second * RELAYED_S, doing={"download": [second * 10**6, 10**8, 10**6]}, through="hub")
            downloads.update([seen], second)
            for note in relays.notes(seen):
                terminal(note)
        downloads.finish()
    lines = capsys.readouterr().out.splitlines()
    if as_json:
        assert len({(each["kind"], each["peer"]) for each in map(json.loads, lines)}) == 2 * 63
        return
    assert len(lines) == 8
    assert lines[0].startswith("63 members are downloading; the slowest is friend-")
    assert "no direct path to 63 members so far; `shoal peers` shows their paths" in lines
    assert lines[-1] == "friend-00, friend-01, friend-02 and 60 others were still downloading, and keep what they have"
