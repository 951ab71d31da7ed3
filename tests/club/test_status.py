from __future__ import annotations

import asyncio
import errno
from functools import partial
from pathlib import Path

from lobbies import CHARTER, Run
from shoal.club.status import StatusLobby, WorkerStatus
from shoal.roster.credentials import NetworkFolder
from shoal.roster.time_breakdown import Spent
from shoal.transport.peering.invitation import Contact
from shoal.utils.trace import Event


def step(t: int, at: float, tokens: float = 64.0) -> Event:
    return Event("me", "step", at, {"step": t, "loss": "0x1p0", "weight": tokens})


def test_status_follows_the_workers_events() -> None:
    status = WorkerStatus(steps=40)
    assert status.to_dict() == {"doing": "joining"}
    status(Event("me", "start", 0.0, {"step": 7}))
    assert status.to_dict() == {"doing": "starting"}  # what it receives from now on is no download
    status(step(7, 1.0))
    assert status.to_dict() == {"doing": "training", "step": 8, "steps": 40}
    for t in range(8, 39):
        status(step(t, t - 6.0))
    assert status.to_dict() == {"doing": "training", "step": 39, "steps": 40, "tokens_per_s": 64.0}
    status(step(39, 90.0, tokens=0.0))
    assert status.to_dict()["doing"] == "done"


def test_time_breakdowns_of_peers_are_kept_after_they_leave(tmp_path: Path) -> None:
    async def test() -> None:
        run = Run()
        network = NetworkFolder(tmp_path).make(CHARTER)
        one = await run.peer("one")
        odd = await run.peer("odd")
        breakdown = Spent(steps=9, step_s=2.0, computing_s=1.0, waiting_s={"x": 0.5}, sent_bytes={"x": 7.0})
        one.say({"doing": "training", "spent": breakdown.encode()})
        odd.say({"doing": "training", "spent": ["<b>"]})
        two = await run.peer("two", make=partial(StatusLobby, network=network, doing=WorkerStatus(9)))
        async with asyncio.timeout(20):
            while not network.spent():
                await asyncio.sleep(0.01)
                two._write()
        run.cables.cut(one.me, two.me)
        await asyncio.sleep(0.05)
        two._write()
        assert network.spent() == {one.me: breakdown}
        await run.close()
        assert network.spent() == {one.me: breakdown}

    asyncio.run(test())


def test_the_network_folder_lists_connected_peers_and_passes_on_revocations(tmp_path: Path) -> None:
    async def test() -> None:
        run = Run()
        network = NetworkFolder(tmp_path).make(CHARTER)
        one = await run.peer("one")
        guest = await run.peer("guest", "guest")
        one.say({"doing": "training", "step": 3})
        network.revoke(["aaaaaaaa"])
        network.know([Contact(peer=one.me, address="there")])
        two = await run.peer("two", make=partial(StatusLobby, network=network, doing=WorkerStatus(9)))
        await asyncio.sleep(0.01)
        two._write()
        (view,) = network.views()
        assert (view.me, view.address, view.doing) == (two.me, two.me, view.doing)
        assert view.doing["doing"] == "joining"
        assert view.doing["received_bytes"] > 0
        assert {seen.peer: (seen.part, seen.doing) for seen in view.others} == {
            one.me: ("member", {"doing": "training", "step": 3}),
            guest.me: ("guest", {}),
        }
        assert run.doors[one.me].revoked == {"aaaaaaaa": None}
        assert one.doing[two.me]["doing"] == "joining"
        run.cables.cut(one.me, two.me)
        await asyncio.sleep(0.05)
        assert [seen.peer for seen in network.views()[0].others] == [guest.me]  # written at once
        run.cables.heal(one.me, two.me)
        await asyncio.sleep(0.01)

        three = await run.peer("three", make=partial(StatusLobby, network=network, doing=WorkerStatus(9)))
        assert three.addresses[two.me] == two.address  # they are on one machine
        one.revoke(["bbbbbbbb"])
        await asyncio.sleep(0.01)
        assert network.revoked() == ["aaaaaaaa", "bbbbbbbb"]
        await run.close()
        assert network.views() == []

    asyncio.run(test())


def test_a_member_with_a_full_disk_applies_an_expulsion_and_stays_connected(tmp_path: Path) -> None:
    class FullFolder(NetworkFolder):
        def _append(self, name: str, lines: object) -> None:
            raise OSError(errno.ENOSPC, "No space left on device")

    async def test() -> None:
        run = Run()
        NetworkFolder(tmp_path).make(CHARTER)
        one = await run.peer("one")
        two = await run.peer("two", make=partial(StatusLobby, network=FullFolder(tmp_path), doing=WorkerStatus(9)))
        await asyncio.sleep(0.01)
        two.revoke(["aaaaaaaa"])
        two.expel({"bbbbbbbb": "faulty GPU"})
        one.expel({"cccccccc": ""})
        await asyncio.sleep(0.05)
        assert run.doors[one.me].revoked == {"aaaaaaaa": None}
        assert run.doors[one.me].expelled.keys() == run.doors[two.me].expelled.keys() == {"bbbbbbbb", "cccccccc"}
        assert one.me in two.here
        await run.close()

    asyncio.run(test())
