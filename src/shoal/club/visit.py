"""A launcher's temporary connection to a run or a relay, with an invitation or as a former member."""

from __future__ import annotations

import asyncio
import time
import warnings
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, cast

from shoal.club.reachability import RELAY_REMEDY, Reach
from shoal.club.run_download import DownloadedRun, DownloadProgress, download_run
from shoal.errors import Notice, UserError
from shoal.hub.pieces import Artifact
from shoal.hub.transfer_rate import RateMeter
from shoal.job import Job
from shoal.mixing.pricing.job_prices import trains_all_weights
from shoal.transport.peering.address import Address
from shoal.transport.peering.admission import AdmissionControl
from shoal.transport.peering.dialing import NOT_ADMITTED
from shoal.transport.peering.downloads import ArtifactStore
from shoal.transport.peering.endpoint import Endpoint
from shoal.transport.peering.engine import is_public_relay
from shoal.transport.peering.invitation import MOST_PLACES, Contact, Invitation, RunCredentials
from shoal.transport.peering.keys import config_folder, key_part, machine_secret, peer_name, public_key, worker_secret
from shoal.transport.peering.lobby import Lobby
from shoal.transport.peering.upload_limit import UploadLimit
from shoal.utils import system

MEET_S = 60.0
"""How long a joining machine looks for a member."""
REPLY_AFTER_S = 5.0
REPLY_WAIT_S = 900.0
"""A reachable machine that finds no member makes a reply, and then waits this long for a member to dial it."""
DIRECT_S = 10.0
"""How long it waits for a direct path after a public relay has introduced it."""
LOOK_S = 0.05
PUBLISH_S = 1.0

OnReply = Callable[[Invitation], None]
"""Shows a reply: the invitation with this machine as its only contact, for a member that cannot be reached."""


class UnreachableError(UserError):
    """No contact answered in time."""


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinResult:
    """The result of joining: the run's credentials, the invitation's name, the contacts and the downloaded run.

    Args:
        clock_offset: seconds by which the run's clock is ahead of this machine's.
        gpus: the names of those for which the run's plan was fitted, if this machine has chosen among its GPUs.
    """

    charter: RunCredentials
    came_with: str
    contacts: tuple[Contact, ...]
    taken: DownloadedRun
    clock_offset: float | None = None
    gpus: tuple[str, ...] = ()


class GuestConnection:
    """A launcher's temporary connection to a run or a relay. Entering it waits for admission.

    Args:
        invitation: None for a former member. Together with a `charter` it is the line of a relay, which is asked to
            serve that run.
        label: this machine's display name.
        charter: the run's secret, if this machine has it.
        contacts: the peers that a former member dials.
        patience: seconds that the search may take; None: `MEET_S`.
        reach: a reachable machine listens where its first worker will, so that members can dial either.
        reply: called once with its contact, if no member answers such a machine.
    """

    def __init__(
        self,
        invitation: Invitation | None,
        label: str,
        *,
        charter: RunCredentials | None = None,
        contacts: Sequence[Contact] = (),
        patience: float | None = None,
        now: Callable[[], float] = time.time,
        reach: Reach | None = None,
        reply: Callable[[Contact], None] | None = None,
    ) -> None:
        self._invitation = invitation
        self._patience = MEET_S if patience is None else patience
        self._to_relay = invitation is not None and charter is not None
        self._sought = contacts or (invitation.contacts if invitation else ())
        if self._to_relay:
            self._key = "--relay"
        elif invitation:
            self._key = "INVITATION"
        else:
            self._key = "RUN"
        run = charter.run if charter else cast(Invitation, invitation).admits.run
        secret = worker_secret(machine_secret(), run)
        key = public_key(secret)
        self._admission = AdmissionControl(
            peer_name(label, key), key, part="guest", charter=charter, invitation=invitation, now=now
        )
        relays = relays_of(self._sought)
        if charter is None and any(map(is_public_relay, relays)):
            text = "this run uses the public relays of iroh's makers, which see your IP address but no content"
            warnings.warn(text, Notice, stacklevel=2)
        listening = reach.listening() if reach is not None and reach.is_reachable else {}
        self._reply = reply if listening and not relays else None
        self._has_settled = False
        limit = UploadLimit(reach.upload_bytes_per_s) if reach is not None and reach.upload_bytes_per_s else None
        self._links = Endpoint(
            self._admission.me, secret, self._admission, relays=relays, upload_limit=limit, **listening
        )
        self._lobby = Lobby(self._links, self._admission, ArtifactStore())

    async def __aenter__(self) -> GuestConnection:
        """Connect and wait for admission.

        Raises:
            UserError: the invitation is not valid.
            UnreachableError: no contact answers.
        """
        self._refuse_own_invitation()
        await self._lobby.start()
        self._end = asyncio.get_running_loop().time() + self._patience
        try:
            for contact in self._sought:
                with suppress(ValueError):  # not an address
                    self._lobby.seek(contact.peer, contact.address)
            if self._reply is not None and not await self._within(REPLY_AFTER_S, lambda: bool(self._lobby.here)):
                self._reply(Contact(peer=self._admission.me, address=self._links.address))
                self._patience = REPLY_WAIT_S
                self._end = asyncio.get_running_loop().time() + REPLY_WAIT_S
            await self._wait(lambda: bool(self._lobby.here))
        except BaseException:
            await self._lobby.close(0.0)
            raise
        return self

    async def __aexit__(self, *failure: object) -> None:
        await self._lobby.close(1.0)

    def _refuse_own_invitation(self) -> None:
        """A peer never dials its own key, so nobody would answer."""
        if self._invitation is None or self._to_relay or not self._sought:
            return
        if all(key_part(contact.peer) == key_part(self._admission.me) for contact in self._sought):
            key_file = config_folder() / "key"
            hint = f"if this machine is a copy of the host, or has its settings, delete {key_file} here and join again"
            raise UserError("it comes from a machine with the same key as this one", key=self._key, hint=hint)

    @property
    def charter(self) -> RunCredentials:
        assert self._admission.charter is not None, "admission delivers the credentials"
        return self._admission.charter

    @property
    def contacts(self) -> tuple[Contact, ...]:
        """The known peers, connected ones first."""
        known = self._lobby.whereabouts() | self._lobby.addresses
        return tuple(Contact(peer=peer, address=address) for peer, address in known.items())

    @property
    def clock_offset(self) -> float | None:
        """Seconds by which the run's clock is ahead of this machine's."""
        return self._admission.clock_offset

    async def catalogue(self) -> Artifact:
        """Wait for a training member, and return the artifact of the run's manifest.

        Raises:
            UnreachableError: there is none.
        """
        await self._wait(self._has_source)
        if not self._has_settled:
            self._has_settled = True
            self._end += DIRECT_S
            await self._within(DIRECT_S, lambda: not self._is_relayed())
            await self._wait(self._has_source)
        assert self._admission.catalogue is not None
        return self._admission.catalogue

    def _has_source(self) -> bool:
        return self._admission.catalogue is not None and bool(self._lobby.downloader.sources)

    def _is_relayed(self) -> bool:
        """Whether only a public relay reaches the connected members."""
        members = [peer for peer in self._lobby.here if self._lobby.part(peer) == "member"]
        return bool(members) and all(self._lobby.way(peer).public_relay for peer in members)

    def check_path(self, job: Job) -> None:
        """Raise a `UserError` if training `job` would move model weights through a public relay."""
        if trains_all_weights(job) and self._is_relayed():
            problem = "the routers allow no direct path, and a run that trains all weights cannot use a public relay"
            raise UserError(problem, key=self._key, hint=RELAY_REMEDY)

    async def take(
        self, home: Path, allowed: Collection[str], progress: DownloadProgress, **options: Any
    ) -> JoinResult:
        """Download the run from its members. Arguments and errors as for `download_run`."""
        catalogue = await self.catalogue()
        host = min(self._lobby.downloader.sources)
        downloaded = await download_run(
            self._lobby.downloader,
            catalogue,
            host,
            allowed=allowed,
            home=home,
            check=self.check_path,
            progress=self._publishing(progress),
            **options,
        )
        return JoinResult(
            charter=self.charter,
            came_with=self._invitation.admits.name if self._invitation else "",
            contacts=self.contacts,
            taken=downloaded,
            clock_offset=self.clock_offset,
        )

    async def _within(self, seconds: float, until: Callable[[], bool]) -> bool:
        """Like `_wait`, but returns False after `seconds`."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._wait(until)
        return until()

    def _publishing(self, progress: DownloadProgress) -> DownloadProgress:
        """`progress`, which also tells the members how far the download has come."""
        meter = RateMeter()
        due = time.monotonic()

        def publish(done: int, total: int, label: str) -> None:
            nonlocal due
            now = time.monotonic()
            status = meter.update(done, total, now)
            if now >= due or done == total:
                due = now + PUBLISH_S
                self._lobby.say({"download": status.encode() if done < total else None})
            progress(done, total, label)

        return publish

    async def _wait(self, until: Callable[[], bool]) -> None:
        """Dial every peer that is introduced, until the condition holds."""
        while not until():
            self._lobby.seek_introduced()
            if refusal := next(filter(None, map(self._links.told, self._lobby.addresses)), None):
                raise UserError(refusal, key=self._key)
            if self._to_relay and NOT_ADMITTED in map(self._links.trouble, self._lobby.addresses):
                hint = "check that it has the same version of Shoal"
                raise UserError("the relay does not accept this run", key=self._key, hint=hint)
            if asyncio.get_running_loop().time() > self._end:
                raise self._unreachable()
            await asyncio.sleep(LOOK_S)

    def _unreachable(self) -> UnreachableError:
        """A firewall that drops packets looks like a machine that has left, so both are named."""
        connected = self._lobby.here
        failures: list[str] = []
        for peer, address in self._lobby.addresses.items():
            if peer not in connected:
                places = " or ".join(Address.read(address).places[:MOST_PLACES])
                failures.append(f"{peer}{places and f' at UDP {places}'}: {self._links.trouble(peer) or 'no answer'}")
        problem = f"{'the relay could not' if self._to_relay else 'no member could'} be reached"
        problem += f" within {self._patience:g} s" + (f" ({'; '.join(failures)})" if failures else "")
        if self._to_relay:
            hint = "is `shoal relay` running there, and is that UDP port open in its firewall?"
        elif relays := [peer for peer in sorted(connected) if self._lobby.part(peer) == "relay"]:
            hint = f"the relay {relays[0]} answers, but none of them is connected to it: ask whether the run is over"
        elif urls := relays_of(self._sought):
            where = "the public relays" if is_public_relay(urls[0]) else f"the relay {urls[0]}"
            hint = f"they do not answer at {where} either: check that you are online, and the run is going"
        else:
            hint = (
                "if they are still in the run, a firewall or router drops these packets: they can host with"
                " `--relay public` and send you a new invitation, or either of you can forward a UDP port"
                " (--port, --address)"
            )
        return UnreachableError(problem, hint=hint)


def replying(invitation: Invitation | None, on_reply: OnReply | None) -> Callable[[Contact], None] | None:
    """The `reply` of a `GuestConnection`."""
    if invitation is None or on_reply is None:
        return None
    return lambda contact: on_reply(replace(invitation, contacts=(contact,)))


def relays_of(contacts: Iterable[Contact]) -> tuple[str, ...]:
    """URLs of the iroh relays in these contacts' addresses; a dialling peer must use them too."""
    urls = dict[str, None]()
    for contact in contacts:
        with suppress(ValueError):  # an invalid address is reported when it is dialled
            urls |= dict.fromkeys(filter(None, [Address.read(contact.address).relay]))
    return tuple(urls)


def fetch_credentials(invitation: Invitation, label: str) -> tuple[RunCredentials, tuple[Contact, ...], float | None]:
    """Connect briefly as a guest, and return the run's secret, the known peers and `GuestConnection.clock_offset`."""

    async def go() -> tuple[RunCredentials, tuple[Contact, ...], float | None]:
        async with GuestConnection(invitation, label) as guest:
            return guest.charter, guest.contacts, guest.clock_offset

    with system.runner() as runner:
        return runner.run(go())


def register(
    line: Invitation,
    charter: RunCredentials,
    label: str,
    now: Callable[[], float] = time.time,
    patience: float | None = None,
) -> Contact:
    """Ask the relay that printed `line` to serve the run of `charter`, and return the relay's contact.

    Further arguments as for `GuestConnection`.

    Raises:
        UserError: it cannot be reached, or refuses.
    """

    async def go() -> None:
        async with GuestConnection(
            line, label, charter=charter, contacts=line.contacts[:1], now=now, patience=patience
        ):
            pass

    if not line.contacts:
        raise UserError("this line names no relay", key="--relay", hint="paste the line that `shoal relay` prints")
    with system.runner() as runner:
        runner.run(go())
    return line.contacts[0]
