"""Lends this machine to one host (`shoal lend`): joins each run that it orders, and stays until that ends."""

from __future__ import annotations

import asyncio
import math
import signal
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from shoal.club.joining import this_machine
from shoal.club.lending import storage
from shoal.club.lending.listener import Listener
from shoal.club.lending.protocol import POLL_S, PROBLEM_LETTERS, Order, is_standing, key_of
from shoal.club.visit import UnreachableError
from shoal.devices.hardware import parse_devices
from shoal.errors import PeerError, UserError
from shoal.hub.local_paths import problem_for_others
from shoal.launcher.lent_run import LentRun
from shoal.launcher.spec import Elastic, JoinSource, LaunchSpec
from shoal.roster.active_runs import state_folder
from shoal.roster.credentials import NetworkFolder
from shoal.transport.peering.invitation import Invitation
from shoal.transport.peering.keys import key_part, machine_secret, public_key, worker_secret
from shoal.utils import system
from shoal.utils.signals import StopSignals
from shoal.utils.text import printable, size

REUNION_S = 30.0
"""How long a lent machine's workers have to find a host that has restarted their run."""
DISK_EVERY_S = 5.0
DISK_SHARE = 0.02
"""With very many files, the disk is measured less often, so that this takes at most this share of a core."""
FIRST_RETRY_S = 2.0
LONGEST_RETRY_S = 600.0
"""The pause after a failure doubles up to this."""
LEFT = 128 + signal.SIGTERM
"""The exit status after `shoal leave`."""

OnReport = Callable[[dict[str, Any]], None]


def lend(spec: LaunchSpec, disk_bytes: int, on_report: OnReport, *, as_json: bool) -> int:
    """Serve a host until a signal arrives or the host ends the loan. Returns the exit status.

    Args:
        spec: how to join each run. Its source has the standing invitation.
        disk_bytes: for the cache and the folders of these runs together.
        on_report: gets the reports of the kind "lending", and with `as_json` those of the runs.

    Raises:
        UserError: the invitation or an option is not valid, or this machine is lent to that host already.
    """
    assert isinstance(spec.source, JoinSource) and isinstance(spec.placement, Elastic)
    if spec.resources.device is not None:
        parse_devices(spec.resources.device, key="--device")
    standing = _standing_invitation(spec.source.invitation or "")
    host = standing.contacts[0].peer
    lender = Lender(replace(spec, runs=spec.runs / f"lent-to-{host}"), host, disk_bytes, on_report, as_json=as_json)
    label = spec.placement.name or this_machine()
    listener = Listener(standing, label, lambda line: lender.announce("refused", line))
    lock = state_folder() / "lending" / key_part(host)
    try:
        lock.mkdir(parents=True, exist_ok=True)
        spec.runs.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise UserError(f"cannot be written: {error.strerror}", file=error.filename) from None
    with system.locked(lock) as acquired, StopSignals() as signals, system.runner() as runner:
        if not acquired:
            raise UserError(f"this machine is lent to {host} already", hint="stop the other `shoal lend` first")
        with system.awake("this machine is lent"):
            runner.run(lender.serve(listener, signals))
    return 0 if signals.first is None else 128 + signals.first


def _standing_invitation(text: str) -> Invitation:
    standing = Invitation.find(text)
    if not is_standing(standing):
        hint = "ask the host for the line that `shoal borrow` prints, or use `shoal join`"
        raise UserError("this invitation is for one run", key="INVITATION", hint=hint)
    if key_of(standing.contacts[0]) == public_key(worker_secret(machine_secret(), standing.admits.run)):
        hint = "type this command on the friend's machine"
        raise UserError("it comes from a machine with the same key as this one", key="INVITATION", hint=hint)
    return standing


@dataclass(slots=True, kw_only=True)
class _Engagement:
    """This machine's part in one session of the host. Times are monotonic.

    Args:
        restarted_at: when the host was first heard to have restarted the run, unless the workers have met it since.
        folder: of the run, if the last attempt has crashed. The next one needs no order then.
        is_unordered: the present attempt is such a one.
        join_at: the earliest time of the next attempt.
        problem: why the last attempt has failed.
    """

    session: str
    invitation: Invitation
    restarted_at: float = math.inf
    folder: Path | None = None
    is_unordered: bool = False
    join_at: float = 0.0
    pause_s: float = FIRST_RETRY_S
    problem: str = ""


class Lender:
    """Follows the orders of `host`, one run at a time. Arguments as for `lend`."""

    def __init__(self, spec: LaunchSpec, host: str, disk_bytes: int, on_report: OnReport, *, as_json: bool) -> None:
        self._spec = spec
        self._host = host
        self._disk_bytes = disk_bytes
        self._on_report = on_report
        self._as_json = as_json
        self._engagement: _Engagement | None = None
        self._run: LentRun | None = None
        self._measure_at = -math.inf

    def announce(self, state: str, text: str) -> None:
        with suppress(OSError):  # the terminal has been closed
            self._on_report({"kind": "lending", "state": state, "host": self._host, "text": printable(text)})

    async def serve(self, listener: Listener, signals: StopSignals) -> None:
        async with listener:
            memory = self._spec.resources.memory or "all free"
            limits = f"{memory} memory and {size(self._disk_bytes)} of disk space"
            self.announce("waiting", f"lent to {self._host} until Ctrl-C, with {limits}; waiting for a run")
            while not signals.asked and listener.order.state != "ended":
                self.follow(listener.order, time.monotonic())
                current = self._engagement
                await listener.report(current.session if current else "", current.problem if current else "")
                await asyncio.sleep(POLL_S)
            if self._run is not None:
                self._run.leave()
        while self._run is not None and self._run.poll() is None:
            self._run.leave(at_once=signals.insisted)
            await asyncio.sleep(POLL_S)
        self.announce(
            "ended", "this machine is no longer lent" if signals.asked else f"{self._host} has ended the loan"
        )

    def follow(self, order: Order, now: float) -> None:
        """Start, watch or end a run. Call it regularly."""
        invitation = None
        if order.state == "run":
            with suppress(UserError):
                invitation = Invitation.find(order.invitation)
        if self._run is None:
            if invitation is not None and invitation.contacts:
                if self._engagement is None or self._engagement.session != order.session:
                    self._engagement = _Engagement(session=order.session, invitation=invitation)
                self._join(str(invitation), now)
            elif order.state == "idle" and self._engagement is not None and self._engagement.folder is not None:
                self._join(str(self._engagement.folder), now)
        elif (status := self._run.poll()) is not None:
            self._conclude(status, now)
        elif not self._run.is_leaving and (reason := self._reason_to_leave(order, invitation, now)):
            self.announce("leaving", f"leaving the run: {reason}")
            self._run.leave()

    def _join(self, invitation_or_folder: str, now: float) -> None:
        assert self._engagement is not None
        if now < self._engagement.join_at:
            return
        self._engagement.is_unordered = invitation_or_folder == str(self._engagement.folder)
        self._engagement.restarted_at = math.inf
        self._engagement.problem = ""
        self.announce("joining", f"joining a run of {self._host}")
        assert isinstance(self._spec.source, JoinSource)
        allowed = self._spec.source.allow
        source = JoinSource(invitation=invitation_or_folder, allow=allowed, lent=True, keep_for=f"{storage.KEEP_DAYS}d")
        spec = replace(self._spec, source=source)
        self._run = LentRun(spec, self._disk_bytes, self._on_report if self._as_json else None)

    def _reason_to_leave(self, order: Order, invitation: Invitation | None, now: float) -> str:
        engagement = self._engagement
        assert engagement is not None
        if order.state == "stopped" and order.session == engagement.session:
            return "its host has ended it"
        is_same_run = invitation is not None and invitation.admits.run == engagement.invitation.admits.run
        if self._sees_host():
            engagement.session = order.session if is_same_run else engagement.session
            engagement.restarted_at = math.inf
        elif invitation is not None and not is_same_run:
            return "its host has started another"
        elif (
            invitation is not None and order.session != engagement.session and not self._may_find_host(invitation, now)
        ):
            return "its host has restarted it"  # perhaps with other settings
        if problem := self._disk_problem(now):
            engagement.problem = problem
            engagement.join_at = math.inf
        return problem

    def _may_find_host(self, invitation: Invitation, now: float) -> bool:
        """Have the workers dial the restarted host, which may have another address. False once that takes too long."""
        assert self._run is not None and self._engagement is not None
        if self._run.folder is None:
            return False
        if self._engagement.restarted_at == math.inf:
            self._engagement.restarted_at = now
            with suppress(OSError):
                NetworkFolder(self._run.folder).request_dial(invitation.contacts)
        return now < self._engagement.restarted_at + REUNION_S

    def _sees_host(self) -> bool:
        """Whether this machine's workers are connected to the host's."""
        assert self._run is not None and self._engagement is not None
        if self._run.folder is None:
            return False
        host = key_part(self._engagement.invitation.contacts[0].peer)
        views = NetworkFolder(self._run.folder).views()
        return any(key_part(other.peer) == host for view in views for other in view.others)

    def _disk_problem(self, now: float) -> str:
        assert self._run is not None and self._engagement is not None
        if now < self._measure_at:
            return ""
        began = time.thread_time()
        used = storage.shrink(self._spec.runs, self._disk_bytes, self._engagement.invitation.admits.run)
        self._measure_at = now + max(DISK_EVERY_S, (time.thread_time() - began) / DISK_SHARE)
        if used <= self._disk_bytes:
            return ""
        return f"--disk: the cache and the runs take {size(used)}, and {size(self._disk_bytes)} are lent"

    def _conclude(self, status: int, now: float) -> None:
        """A crash or a lost connection is worth another attempt in the same session. A refusal is not."""
        run = self._run
        engagement = self._engagement
        assert run is not None and engagement is not None
        self._run = None
        engagement.folder = None
        if run.was_ended:
            engagement.join_at = math.inf
        elif not run.is_leaving:
            is_unreachable = run.error is not None and run.error.get("type") == UnreachableError.__name__
            may_await_host = engagement.is_unordered and status == UserError.exit_status  # it has what is missing
            is_final = status in (0, LEFT, UserError.exit_status) and not is_unreachable
            engagement.join_at = math.inf if is_final and not may_await_host else now + engagement.pause_s
            engagement.folder = None if is_final else run.folder
            engagement.pause_s = min(2 * engagement.pause_s, LONGEST_RETRY_S)
            if status:
                engagement.problem = _problem_for_host(run.error, status)[:PROBLEM_LETTERS]
                text = engagement.problem if run.error is None else run.error["text"]
                self.announce("failed", f"not in this run: {text.replace('join again with', 'lend again with')}")
        storage.shrink(self._spec.runs, self._disk_bytes, engagement.invitation.admits.run)
        self.announce("waiting", f"the device is free; waiting for a run of {self._host}")


def _problem_for_host(error: Mapping[str, Any] | None, status: int) -> str:
    """Why this machine is not in the run, without its paths."""
    if status == LEFT:
        return "its user has typed `shoal leave`"
    if error is not None and status == PeerError.exit_status:
        return error["text"]
    if error is None or "problem" not in error:
        return f"its process has ended with status {status}"
    return problem_for_others(error["key"], error["problem"])
