"""The commands of the guide to several machines, on hosts that share no disk, with a stranger on their network."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from safetensors.torch import load_file

from shoal.simulation import lab as labs
from simulation.lab.hosts import make

pytestmark = pytest.mark.system

GUIDE = (Path(__file__).parents[3] / "docs" / "machines.md").read_text(encoding="utf-8")
SECRET = "9c1185a5c5e9fc54612808977ee8f548"
NAME = "confidential-project"
SECONDS = 200
HOSTS = (FIRST, SECOND, STRANGER) = make(3).peers

RECORDER = """
import socket, sys
with socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3)) as tap, open(sys.argv[1], "wb", 0) as file:
    tap.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 24)
    print(flush=True)
    while True:
        packet, (interface, *_) = tap.recvfrom(1 << 17)
        if interface != "lo":
            file.write(packet)
"""
LATE_PYTHON = f"""#!/bin/sh
while [ ! -e go ]; do sleep 0.1; done
exec {sys.executable} "$@"
"""


def command_of_the_guide(name: str, node: int, address: str) -> list[str]:
    (line,) = re.findall(rf"^    torchrun (.* -m shoal {name}\b[^#]*)#", GUIDE, re.MULTILINE)
    words = line.replace("node-a", address).replace("--node-rank 0", f"--node-rank {node}").split()
    return [sys.executable, "-m", "torch.distributed.run", *words]


@contextmanager
def started(lab: labs.Lab, host: str, program: list[str], folder: Path, **variables: str) -> Iterator[subprocess.Popen]:
    """`program` on `host`, with `folder` as its home, its working directory and its place for temporary files."""
    environment = {name: value for name, value in os.environ.items() if not re.fullmatch("XDG_.*_HOME", name)}
    environment |= {"HOME": str(folder), "TMPDIR": str(folder), "SHOAL_SECRET": SECRET, **variables}
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with subprocess.Popen(lab.command(host, program), cwd=folder, env=environment, **pipes) as process:
        try:
            yield process
        finally:
            process.terminate()


def output_of(process: subprocess.Popen, status: int = 0) -> str:
    output, _ = process.communicate(timeout=SECONDS)
    assert process.returncode == status, output
    return output


def test_a_stranger_can_neither_read_nor_join_a_run(own_labs: None, tiny_job: Path, tmp_path: Path) -> None:
    # Gossip sends the weights themselves, and at this rate they stay as they are saved.
    tables = '\n[mixing]\nname = "gossip"\ntopology = "ring"\n[optimizer]\nname = "sgd"\nlr = 1e-30\n'
    job = tiny_job.read_text().replace('"tiny"', f'"{NAME}"') + tables
    folders = {host: tmp_path / host for host in HOSTS}
    for folder in folders.values():
        folder.mkdir()
        shutil.copy(tmp_path / "text.txt", folder)
        (folder / "job.toml").write_text(job)
    (folders[STRANGER] / "job.toml").write_text(job.replace(NAME, "hostile"))
    late = folders[SECOND] / "late-python"
    late.write_text(LATE_PYTHON)
    late.chmod(0o755)

    with labs.up(make(3)) as lab, ExitStack() as stack:
        address = lab.addresses[FIRST][0]

        def start(host: str, program: list[str], **variables: str) -> subprocess.Popen:
            return stack.enter_context(started(lab, host, program, folders[host], **variables))

        start(FIRST, [sys.executable, "-c", RECORDER, str(tmp_path / "packets")]).stdout.readline()
        briefly = ["--seconds", "0.1", "--bytes", "100 kB"]
        probes = [
            start(host, command_of_the_guide("probe", node, address) + briefly) for node, host in enumerate(HOSTS[:2])
        ]
        assert "wrote cluster.toml" in "".join(map(output_of, probes))
        probed_bytes = (tmp_path / "packets").stat().st_size

        first = start(FIRST, command_of_the_guide("train", 0, address))
        second = start(SECOND, command_of_the_guide("train", 1, address), PYTHON_EXEC=str(late))
        place = {"RANK": "1", "WORLD_SIZE": "2", "MASTER_ADDR": address, "MASTER_PORT": "29500"}
        place |= {"TORCHELASTIC_RUN_ID": "none", "SHOAL_SECRET": "a guess at the secret"}
        stranger = start(STRANGER, [sys.executable, "-m", "shoal", "train", "job.toml"], **place)
        assert "SHOAL_SECRET: wrong secret" in output_of(stranger, status=2)
        (folders[SECOND] / "go").touch()
        assert "still waiting for rank 1: SHOAL_SECRET: wrong secret" in output_of(first)
        output_of(second)

    assert not (folders[STRANGER] / "runs").exists()
    assert [run.name for run in (folders[SECOND] / "runs").iterdir()] == [NAME]
    packets = (tmp_path / "packets").read_bytes()
    weights = load_file(next(folders[FIRST].glob("runs/**/worker-0.safetensors")))
    matrices = [tensor.numpy().tobytes() for tensor in weights.values() if tensor.ndim == 2]
    assert b"shoal-start/" in packets and len(packets) - probed_bytes > 6 * sum(map(len, matrices))
    for text in (NAME, "text.txt", str(folders[FIRST]), SECRET, "float32"):
        assert text.encode() not in packets
    assert not [matrix for matrix in matrices if matrix[:16] in packets or matrix[-16:] in packets]
