"""Two homes without a server of their own, in the lab, through the commands."""

from __future__ import annotations

import json
import os
import signal
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

import iroh_relay
from cli.test_joining import ALL_REDUCE, JOB, members, until, until_each
from forks import Program
from shoal.simulation import lab as labs
from shoal.simulation.lab.nat import Kind
from shoal.transport.peering.address import Address
from shoal.transport.peering.invitation import Invitation
from simulation.lab.conftest import own_labs
from simulation.lab.hosts import make
from task_jobs import QUESTIONS, save_model, write_records

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("own_labs")]

__all__ = ["own_labs"]


class Homes:
    """Runs the commands of the members "host" and "friend", each with its own folders, on the hosts in `places`."""

    def __init__(self, lab: labs.Lab, root: Path) -> None:
        self.lab = lab
        self.root = root
        self.shoal: Sequence[str] = [sys.executable, "-m", "shoal"]
        self.places = {"host": "h-1", "friend": "h-2"}
        for member in self.places:
            (root / member).mkdir()
        (root / "host" / "text.txt").write_text("the quick brown fox jumps over the lazy dog. " * 100)
        (root / "host" / "job.toml").write_text(JOB)

    def start(self, member: str, *words: str) -> Program:
        home = self.root / member
        own = {f"XDG_{name}_HOME": str(home / name.lower()) for name in ("CONFIG", "CACHE", "STATE")}
        argv = self.lab.command(self.places[member], [*self.shoal, *words, "--json"])
        return Program(argv, cwd=home, environment=os.environ | own | {"HF_HUB_OFFLINE": "1"})

    def run(self, member: str, *words: str) -> dict:
        program = self.start(member, *words)
        out, err = program.communicate()
        assert program.returncode == 0, err
        return json.loads(out)

    def point_name(self, host: str) -> None:
        """Let ``home.test`` lead to `host`."""
        (self.lab.folder / "hosts").write_text(f"127.0.0.1 localhost\n{self.lab.addresses[host][0]} home.test\n")


@contextmanager
def two_homes(root: Path, *routers: tuple[str, Kind], relay: bool = False) -> Iterator[Homes]:
    with labs.up(make(4, latency="10 ms", bandwidth="20 Mbps"), labs.Settings(routers=routers)) as lab:
        homes = Homes(lab, root)
        if not relay:
            yield homes
            return
        with iroh_relay.running(lab, "h-0") as url:
            homes.shoal = iroh_relay.shoal_command(url)
            yield homes


def train_together(*programs: Program) -> None:
    for program in programs:
        members(program, 2)
        until(program, "step")


def await_direct_link(homes: Homes, member: str) -> None:
    """`shoal peers` shows a state that is up to a second old, and may precede the hole punching."""
    deadline = time.monotonic() + 20.0
    while True:
        ((link,),) = [worker["others"] for worker in homes.run(member, "peers")["workers"]]
        if link["relay"] is None:
            return
        assert time.monotonic() < deadline, link
        time.sleep(0.2)


def stop(program: Program) -> dict:
    program.send_signal(signal.SIGINT)
    summary = until(program, "summary")
    program.communicate()
    assert summary["status"] == "stopped" and summary["checkpoint"]
    return summary


def test_a_public_relay_introduces_two_homes_again_after_an_address_change(tmp_path: Path) -> None:
    with two_homes(tmp_path, ("h-1", "home"), ("h-2", "home"), relay=True) as homes:
        save_model(tmp_path / "host" / "model", "llama", num_hidden_layers=1)
        write_records(tmp_path / "host" / "fish.jsonl", QUESTIONS)
        settings = ("--steps", "100000", "--set", "run.log_every=1", "--set", "run.sample=0", *ALL_REDUCE)
        finetune = ("finetune", "model", "fish.jsonl", "--host", "--relay", "public", "--threads", "1", *settings)
        host = homes.start("host", *finetune)
        invited = until(host, "invitation")
        assert invited["access"] == "relay"
        join = ("join", invited["invitation"], "--threads", "1")
        friend = homes.start("friend", *join)
        train_together(friend, host)
        await_direct_link(homes, "friend")
        stop(friend)
        saved_step = int(stop(host)["checkpoint"].rpartition("-")[2])

        assert homes.lab.readdress("h-1") == "10.77.2.2"
        host = homes.start("host", *finetune, "--resume")
        assert until_each(host, "start", "invitation")["start"]["first_step"] == saved_step
        friend = homes.start("friend", *join)
        train_together(friend, host)
        assert until(friend, "step")["step"] > saved_step


def test_an_invitation_outlives_the_public_relay_that_it_names(tmp_path: Path) -> None:
    """The second relay starts late, so that the host has chosen the first."""
    with two_homes(tmp_path, ("h-1", "home"), ("h-2", "home")) as homes:
        with iroh_relay.running(homes.lab, "h-0") as first:
            homes.shoal = iroh_relay.shoal_command(first, iroh_relay.url_of(homes.lab, "h-3"))
            host = homes.start("host", "host", "job.toml", "--relay", "public", "--threads", "1", *ALL_REDUCE)
            invitation = until(host, "invitation")["invitation"]
            assert Address.read(Invitation.find(invitation).contacts[0].address).relay == first
        with iroh_relay.running(homes.lab, "h-3"):
            train_together(homes.start("friend", "join", invitation, "--threads", "1"), host)


def test_all_weights_are_not_trained_through_a_public_relay(tmp_path: Path) -> None:
    with two_homes(tmp_path, ("h-1", "symmetric"), ("h-2", "symmetric"), relay=True) as homes:
        host = homes.start("host", "host", "job.toml", "--relay", "public")
        friend = homes.start("friend", "join", until(host, "invitation")["invitation"])
        errors = friend.communicate()[1]
        assert friend.returncode == 2
        assert "uses the public relay" in errors and "the routers allow no direct path" in errors
        assert until(host, "relayed")["public"]


def test_an_unreachable_host_says_so_and_dials_a_reachable_friend(tmp_path: Path) -> None:
    with two_homes(tmp_path, ("h-1", "symmetric")) as homes:
        host = homes.start("host", "host", "job.toml", *ALL_REDUCE)
        invited = until(host, "invitation")
        assert invited["access"] == "local"
        homes.point_name("h-2")
        reachable = ("--port", "4433", "--address", "home.test", "--threads", "1")
        friend = homes.start("friend", "join", invited["invitation"], *reachable)
        assert homes.run("host", "join", until(friend, "reply")["invitation"])["kind"] == "connected"
        train_together(friend, host)
        assert homes.run("host", "invite")["access"] == "member"


def test_a_friend_follows_the_hosts_name_and_then_a_newer_invitation(tmp_path: Path) -> None:
    with two_homes(tmp_path, ("h-2", "home")) as homes:
        homes.point_name("h-1")
        host = homes.start("host", "host", "job.toml", "--port", "4433", "--address", "home.test", *ALL_REDUCE)
        friend = homes.start("friend", "join", until(host, "invitation")["invitation"], "--threads", "1")
        train_together(friend, host)
        stop(host)
        members(friend, 1)

        homes.places["host"] = "h-0"
        homes.point_name("h-0")
        host = homes.start("host", "host", "runs/tiny-open/1", "--resume")
        train_together(host, friend)
        stop(host)
        members(friend, 1)

        homes.places["host"] = "h-3"
        host = homes.start("host", "host", "runs/tiny-open/1", "--resume", "--port", "5000")
        assert homes.run("friend", "join", until(host, "invitation")["invitation"])["kind"] == "connected"
        train_together(host, friend)
