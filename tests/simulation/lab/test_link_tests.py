"""``shoal doctor`` and ``shoal probe`` as real processes on the hosts of a lab, some of whose ports are blocked."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import forks
from shoal.simulation import lab as labs
from simulation.lab.hosts import make

pytestmark = pytest.mark.system

HOSTS = (FIRST, SECOND, THIRD) = make(3).peers
PORT = 40000
Start = Callable[..., forks.Program]


@pytest.fixture
def lab(own_labs: None) -> Iterator[labs.Lab]:
    with labs.up(make(3, bandwidth="20 Mbps")) as lab:
        yield lab


@pytest.fixture
def start(lab: labs.Lab, tmp_path: Path) -> Start:
    """Run a command of Shoal on a host, whose workers listen at `PORT`. It ends with the lab."""

    def start(host: str, *arguments: str, **variables: str) -> forks.Program:
        command = lab.command(host, [sys.executable, "-m", "simulation.lab.impatient", *arguments])
        environment = {**os.environ, "SHOAL_PORT_RANGE": f"{PORT}-{PORT}", **variables}
        return forks.Program(command, cwd=tmp_path, environment=environment)

    return start


def block(lab: labs.Lab, host: str, *, against: str) -> None:
    """Make `PORT` of `host` silent for one other host, as a firewall does."""
    rule = ["ip", "rule", "add", "to", lab.addresses[against][0], "ipproto", "tcp", "sport", str(PORT), "blackhole"]
    subprocess.run(lab.command(host, rule), check=True, timeout=60)


def test_every_rank_of_a_probe_names_the_pair_with_a_blocked_port(lab: labs.Lab, start: Start, tmp_path: Path) -> None:
    block(lab, SECOND, against=THIRD)
    first, second, third = (lab.addresses[host][0] for host in HOSTS)
    place = {"WORLD_SIZE": "3", "MASTER_ADDR": first, "MASTER_PORT": "29500", "SHOAL_SECRET": "0123456789abcdef"}
    place |= {"LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1"}
    ranks = [start(host, "probe", RANK=str(rank), **place) for rank, host in enumerate(HOSTS)]
    for rank in ranks:
        _, error = rank.communicate()
        assert rank.returncode == 3, error
        assert f"'worker-1' at step 0: from 'worker-2' ({third}), it cannot be reached at {second}:{PORT}" in error
        assert "a firewall probably drops the packets: open that port there" in error
        assert "worker-0" not in error
    assert not (tmp_path / "cluster.toml").exists()


def test_the_doctor_measures_a_path_and_finds_a_blocked_way_back(lab: labs.Lab, start: Start) -> None:
    def test_from(host: str) -> dict[str, dict[str, str]]:
        tester = start(host, "doctor", "--peer", address, "--json", SHOAL_SECRET=f"the secret of {host} alone")
        output, error = tester.communicate()
        assert (tester.returncode, error) == (0, ""), output
        found = [json.loads(line) for line in output.splitlines()]
        assert all(set(finding) == {"check", "state", "text", "mend"} for finding in found)
        assert listener.stdout.readline() == f"{lab.addresses[host][0]} connected\n"
        assert listener.stdout.readline() == f"{lab.addresses[host][0]} is done\n"
        return {finding["check"]: finding for finding in found}

    listener = start(FIRST, "doctor", "--listen", "29600")
    address = f"{lab.addresses[FIRST][0]}:29600"
    assert f"shoal doctor --peer {address}" in listener.stdout.readline()
    found = test_from(SECOND)
    assert [finding["state"] for finding in found.values()] == ["ok"] * 5
    (round_trip_ms,) = re.findall(r"([\d.]+) ms minimum", found["path"]["text"])
    assert float(round_trip_ms) >= 10.0
    assert f"{lab.addresses[SECOND][0]}:{PORT}" in found["reverse path"]["text"]

    block(lab, THIRD, against=FIRST)
    found = test_from(THIRD)
    assert (found["reverse path"]["state"], found["bandwidth"]["state"]) == ("warn", "ok")
    assert f"cannot be reached at {lab.addresses[THIRD][0]}:{PORT}: no answer" in found["reverse path"]["text"]
    assert "firewall" in found["reverse path"]["mend"]
    listener.kill()
    listener.communicate()
