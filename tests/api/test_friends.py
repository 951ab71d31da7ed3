"""One Python process hosts a run and another joins it. Each has its own home."""

import json
import sys

import pytest

from cli.test_joining import machines, node_a, started
from forks import Program
from offline import CLONE_NEWNET

__all__ = ["machines", "node_a", "started"]
pytestmark = pytest.mark.system

PRELUDE = f"""
import ctypes, json, os, sys
assert not ctypes.CDLL(None).setns(os.open(sys.argv[1], os.O_RDONLY), {CLONE_NEWNET})
import shoal
from api.launchers import forking
from shoal.api import sessions
from shoal.processes.forkserver import ForkServer
sessions.subprocess = forking(ForkServer.begin)

def print_end(run):
    summary = list(run.reports())[-1]
    print(json.dumps({{"status": run.status, "steps": run.steps, "sent_bytes": summary["sent_bytes"]}}), flush=True)
"""
HOST = """
run = shoal.start("job.toml", host=True, name="a", settings={"mixing.name": "all-reduce"}, quiet=True)
print(run.invitation, flush=True)
sys.stdin.readline()
shoal.open(run.folder).stop()
print_end(run.wait(timeout=120))
"""
FRIEND = """
def leave_after_a_step(run, report):
    if report["kind"] == "step" and run.status == "running":
        assert run.invitation.startswith("shoal1")
        run.stop()

run = shoal.join(sys.argv[2], name="b", threads=1, quiet=True)
print_end(run.wait(timeout=200, callback=leave_after_a_step))
"""


def test_a_friend_joins_and_leaves_and_the_host_continues(node_a, machines, started):
    def start(machine, program, *arguments):
        argv = [sys.executable, "-c", PRELUDE + program, machine._network, *arguments]
        started.append(Program(argv, cwd=machine.home, environment=machine.environment))
        return started[-1]

    host = start(node_a, HOST)
    invitation = host.stdout.readline().strip()
    assert invitation, host.communicate()[1]
    out, errors = start(machines("node-b"), FRIEND, invitation).communicate(timeout=240)
    assert out, errors
    friend = json.loads(out)
    out, errors = host.communicate()
    assert out, errors
    ending = json.loads(out)
    assert friend["status"] == ending["status"] == "stopped"
    assert friend["sent_bytes"] > 0 and ending["steps"] >= friend["steps"] > 0
