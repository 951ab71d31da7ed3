"""Hosts or joins an elastic run, and runs this machine's workers in it."""

from __future__ import annotations

import os
import sys
import time
import warnings
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any

from shoal.club import hosting, joining, known_runs
from shoal.club.lending.dispatcher import Dispatcher
from shoal.club.lending.loans import Loans
from shoal.club.lending.protocol import is_standing
from shoal.club.member import may_train_alone
from shoal.club.reachability import Reach
from shoal.club.visit import REPLY_WAIT_S
from shoal.core.state import checkpoint
from shoal.elastic.closing import NOTHING_TO_END
from shoal.elastic.layout import is_pooled
from shoal.errors import Notice, UserError
from shoal.hub.transfer_rate import RateMeter
from shoal.launcher.events import Emit, Note, Phase, Prompt, phase
from shoal.launcher.internal import connecting, running
from shoal.launcher.internal.notifier import MembershipNotifier
from shoal.launcher.internal.recording import Recorder, Session
from shoal.launcher.internal.requests import request_of
from shoal.launcher.internal.resources import limits_of
from shoal.launcher.invitation_texts import reply_text
from shoal.launcher.job_settings import PLANNING, function_name
from shoal.launcher.relay_consent import with_consent
from shoal.launcher.spec import Elastic, JoinSource, LaunchSpec
from shoal.preparation.prepare import Prepared, cannot_write, read
from shoal.processes.forkserver import ForkServer
from shoal.processes.processes import STOPPED, Ending
from shoal.roster.active_runs import noted
from shoal.roster.credentials import NetworkFolder
from shoal.runtime.worker import RunFolder
from shoal.shared_scripts import terms
from shoal.transport.peering.invitation import Invitation
from shoal.utils.progress import Tell
from shoal.utils.units import show_bandwidth


def host(spec: LaunchSpec, emit: Emit, server: ForkServer | None) -> int:
    """Start or resume the run, and emit an invitation once others can join. Returns the exit status."""
    placement = spec.placement
    assert isinstance(placement, Elastic)
    with phase(emit, PLANNING):
        request = request_of(spec)
    if (active := hosting.hand_over(request)) is not None:
        text = f"{active} is training on this machine: all members take the new settings after their present step"
        emit(Note(text, {"kind": "ordered", "folder": str(active)}))
        return 0
    loan_relays = Loans().relays_in_use()
    if spec.resume and (request.folder is None or request.moves):  # it has no stored way in after all
        placement = with_consent(placement, emit, asks=loan_relays is None)
    reach, relay = connecting.reach_of(placement)
    with phase(emit, PLANNING) as tell:
        if relay:
            tell(0, 0, "contacting the relay")
        prepared = hosting.begin(
            request,
            label=placement.name,
            workers=spec.resources.workers,
            runs=spec.runs,
            relay=relay,
            loan_relays=loan_relays,
            reserved=placement.reserved,
            reach=reach,
            resources=limits_of(spec.resources),
        )
    _note_name(prepared, placement)
    serves = prepared.job.run.serve
    command = spec.resume_command(prepared.folder.root, serves=serves)
    session = Session(emit=emit, world="open", command=command, options=tuple(spec.member_words(serves=serves)))
    return in_open_run(prepared, session, invite_for=placement.invite_for_s, server=server)


def join(spec: LaunchSpec, emit: Emit, server: ForkServer | None) -> int:
    """Download the run or return to its folder, and train with its members. Returns the exit status."""
    assert isinstance(spec.source, JoinSource) and isinstance(spec.placement, Elastic)
    text = spec.source.invitation
    invitation = None
    if text is not None and os.path.isdir(text):  # Path.is_dir would raise: an invitation is too long for a path
        folder = RunFolder(Path(text))
    else:
        invitation = _read_invitation(emit) if text is None else Invitation.find(text)
        if connecting.update_running_member(invitation, emit):
            return 0
        if is_standing(invitation):
            raise UserError("this invitation is for all runs of a host", key="INVITATION", hint="use `shoal lend`")
        folder = known_runs.folder_of(invitation.admits.run, spec.runs)
        if folder is not None:
            warnings.warn(f"this machine has been in that run: returning to {folder.root}", Notice, stacklevel=1)
    with phase(emit, "looking for a member of the run") as tell:
        prepared = _prepare_member(spec, invitation, folder, tell, emit)
    if prepared is None:
        emit(Note(NOTHING_TO_END, {"kind": "unanswered"}))
        return 0
    if spec.source.lent and prepared.job.data.private:
        raise UserError("a lent machine offers no private data", hint="to take part, use `shoal join`")
    terms.check(prepared.job, spec.source.script)
    command = spec.resume_command(prepared.folder.root, serves=spec.serve)
    session = Session(emit=emit, world="joined", command=command, options=tuple(spec.member_words(serves=spec.serve)))
    network = NetworkFolder(prepared.folder.root)
    try:
        network.note_keeping(spec.source.keep_s)
    except OSError as error:
        raise cannot_write(error, network.root) from error
    _note_name(prepared, spec.placement)
    if spec.source.ends:
        network.request_ending()
    status = in_open_run(prepared, session, server=server)
    return 0 if spec.source.ends and status == STOPPED else status


def _note_name(prepared: Prepared, placement: Elastic) -> None:
    try:
        NetworkFolder(prepared.folder.root).note_name(placement.name)
    except OSError as error:
        raise cannot_write(error, prepared.folder.root) from error


def _prepare_member(
    spec: LaunchSpec, invitation: Invitation | None, folder: RunFolder | None, tell: Tell, emit: Emit
) -> Prepared | None:
    """`folder` is this machine's folder of the run, if it has been a member. None if it came to end a run that cannot
    be going on."""
    source = spec.source
    placement = spec.placement
    assert isinstance(source, JoinSource) and isinstance(placement, Elastic)
    meter = RateMeter()

    def progress(done: int, total: int, what: str) -> None:
        tell(0, 0, f"{what}: {meter.update(done, total, time.monotonic())}" if total else what)

    def show_reply(reply: Invitation) -> None:
        emit(Phase(""))  # a progress line would break into the text
        emit(Note(reply_text(reply, REPLY_WAIT_S), {"kind": "reply", "invitation": str(reply)}))
        emit(Phase("waiting for a member to dial this machine"))

    reach = connecting.reach_of(placement)[0].settled()
    settings: dict[str, Any] = {"run.serve": spec.serve, "run.prefetch": source.prefetch}
    if source.min_members is not None:
        settings["data.min_members"] = source.min_members
    machine: dict[str, Any] = {"workers": spec.resources.workers, "resources": limits_of(spec.resources)}
    member: dict[str, Any] = {"reach": reach, "settings": settings}
    inputs: dict[str, Any] = {"allowed": {*source.allow, *map(function_name, source.allow)}, "data": source.data}
    download: dict[str, Any] = {"home": Path.cwd(), "progress": progress, "on_reply": show_reply}
    if folder is not None:
        options = {"label": placement.name, **machine, **member, **inputs}
        rejoined = joining.prepare_rejoin(folder, invitation=invitation, **download, **options)
        if rejoined is None and source.ends and not _may_be_called(folder):
            return None
        return rejoined or joining.prepare_alone(folder, **options)
    assert invitation is not None
    label = placement.name or joining.this_machine()
    check = partial(terms.check, own=source.script)
    downloaded = joining.download_run(
        invitation, label=label, reach=reach, check=check, **machine, **inputs, **download
    )
    return joining.prepare_joined(downloaded, label=label, runs=spec.runs, **machine, **member)


def _may_be_called(folder: RunFolder) -> bool:
    """Whether members that do not answer may be training behind routers, from where they would call this machine."""
    if not NetworkFolder(folder.root).former_members():
        return False
    steps = checkpoint.committed(folder.checkpoints)
    return not steps or steps[-1] < read(folder).job.run.steps


def _read_invitation(emit: Emit) -> Invitation:
    """Read an invitation from standard input. At a terminal, two consecutive empty lines end the input."""
    if sys.stdin.isatty():
        emit(Prompt("paste the invitation, and press Enter:"))
    text = ""
    empty_lines = 0
    for line in sys.stdin:
        text += line
        with suppress(UserError):
            return Invitation.find(text)
        empty_lines = 0 if line.strip() else empty_lines + 1
        if empty_lines >= 2 and sys.stdin.isatty():
            break
    return Invitation.find(text)


def in_open_run(
    prepared: Prepared, session: Session, *, invite_for: float | None = None, server: ForkServer | None = None
) -> int:
    """Train with the run's current members. Ctrl-C leaves the run, and the others continue.

    Args:
        invite_for: as for `MembershipNotifier`.
    """

    def attempt(recorder: Recorder, prepared: Prepared, server: ForkServer | None) -> Ending:
        network = NetworkFolder(prepared.folder.root)
        if limit := Reach.stored(network.reach).upload_bytes_per_s:
            text = f"this machine uploads at most {show_bandwidth(limit)} in this run; --upload-limit none lifts that"
            recorder.note(text, {"kind": "upload_limit", "bytes_per_s": limit})
        if _continues_alone(prepared) and network.contacts() and not network.is_ending():
            recorder.note("no other member answers: continuing alone, and merging with members that appear")
            if network.is_host and network.former_members():
                recorder.note(
                    "if they have finished the run, one of them can give you its model with `shoal join RUN --serve`"
                )
        dispatcher = Dispatcher(
            network,
            lambda text: recorder.note(text, {"kind": "borrowing", "text": text}),
            serve=prepared.job.run.serve and is_pooled(prepared.job),
        )
        borrows = network.is_host and not (prepared.job.data.private or network.is_ending())
        with (
            noted(prepared.folder.root),
            MembershipNotifier(network, recorder, invite_for, joined=prepared.joined),
            dispatcher if borrows else nullcontext(),
        ):
            ending = running.launch_workers(prepared, recorder.tell, server, open_run=True, as_one=prepared.as_one)
            dispatcher.has_ended = any(outcome.ended_by for outcome in ending.outcomes.values())
            return ending

    return running.until_it_fits(attempt, prepared, session, server)


def _continues_alone(prepared: Prepared) -> bool:
    if prepared.joined or prepared.job.data.private or prepared.job.run.serve:
        return False
    return prepared.resume and may_train_alone(prepared.folder)
