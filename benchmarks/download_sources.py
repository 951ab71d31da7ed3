"""The time in which a friend gets a published model from the Hub and the host together, against the Hub alone.

    python benchmarks/download_sources.py     # about two minutes; needs the model in the Hugging Face cache

Three hosts in a lab, 20 ms apart. The run's host has an uplink of 10 Mbit/s and waits for a second site, so it computes
nothing. A mock Hub sends 100 Mbit/s, which is also the friend's downlink. The friend first gets the weights with
`huggingface_hub`, and then with `shoal join` and an empty cache. Both times run from the Hub's first request for the
weights until the file is complete, so they leave out the start of Python.

Result, measured once: `shoal join` gets the 269 MB of SmolLM2-135M in 22.5 s, and `huggingface_hub` in 22.4 s. The host
alone would need at least 215 s.
"""

from __future__ import annotations

import argparse
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from huggingface_hub import hf_hub_download

from shoal import cluster as clusters
from shoal.simulation import lab as labs
from shoal.simulation.lab import Lab

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
WEIGHTS = "model.safetensors"
DATA = Path(__file__).resolve().parents[1] / "examples" / "finetune" / "bookings.jsonl"
PORT = 8080
DEADLINE_S = 400.0
HOSTS = {"host": 'up = "10 Mbps"', "hub": 'up = "100 Mbps"', "friend": 'down = "100 Mbps"'}
CLUSTER = '[defaults.within_island]\nlatency = "20 ms"\nbandwidth = "100 Mbps"\n' + "".join(
    f'[[host]]\nname = "{name}"\n{limit}\n'
    f'[[device]]\nname = "{name}-cpu"\nhost = "{name}"\nspeed = "20 GFLOP/s"\nmemory = "4 GiB"\n'
    for name, limit in HOSTS.items()
)


def serve_hub(file: Path) -> None:
    """Answer every request with `file`, and print the time of each."""
    size = file.stat().st_size

    class Handler(BaseHTTPRequestHandler):
        def do_HEAD(self) -> None:
            if not self.path.endswith(WEIGHTS):
                self.send_error(404)
                return
            print(time.time(), flush=True)
            first, last = map(int, self.headers.get("Range", f"0-{size - 1}").removeprefix("bytes=").split("-"))
            self.send_response(206 if "Range" in self.headers else 200)
            self.send_header("Content-Length", str(last + 1 - first))
            self.send_header("X-Repo-Commit", file.parent.name)
            self.send_header("ETag", file.resolve().name)
            self.end_headers()
            if self.command == "GET":
                with file.open("rb") as content, suppress(ConnectionError):
                    self.connection.sendfile(content, first, last + 1 - first)

        def do_GET(self) -> None:
            self.do_HEAD()

        def log_message(self, format: str, *args: object) -> None:
            pass

    server = ThreadingHTTPServer(("", PORT), Handler)
    print(time.time(), flush=True)
    server.serve_forever()


@contextmanager
def python(lab: Lab, host: str, home: Path, environment: Mapping[str, str], *words: str) -> Iterator[Path]:
    """Run Python on a lab host, and yield the file with its output."""
    home.mkdir()
    own = {f"XDG_{name}_HOME": str(home / name.lower()) for name in ("CONFIG", "CACHE", "STATE")}
    variables = {**os.environ, **own, **environment}
    with (home / "screen").open("w") as screen:
        command = lab.command(host, [sys.executable, *words])
        process = subprocess.Popen(command, cwd=home, env=variables, stdout=screen, stderr=screen)
    try:
        yield home / "screen"
    finally:
        process.send_signal(signal.SIGTERM)
        process.wait(DEADLINE_S)


def wait_until(condition: Callable[[], object], screen: Path) -> None:
    deadline = time.monotonic() + DEADLINE_S
    while not condition():
        if time.monotonic() > deadline:
            raise SystemExit(f"no result after {DEADLINE_S:g} s:\n{screen.read_text()}")
        time.sleep(0.1)


def download_s(lab: Lab, home: Path, requests: Path, *words: str) -> float:
    """The time in which a program at the friend gets the weights."""
    environment = {
        "HF_ENDPOINT": f"http://{lab.addresses['hub'][0]}:{PORT}",
        "HF_HOME": str(home / "hf"),
        "HF_HUB_CACHE": str(home / "hf"),
        "HF_HUB_OFFLINE": "0",
        "no_proxy": "*",
    }
    earlier = len(requests.read_text().split())
    began = time.time()
    with python(lab, "friend", home, environment, *words) as screen:
        wait_until(lambda: any(home.rglob(WEIGHTS)), screen)
        ended = time.time()
    seconds = ended - float(requests.read_text().split()[earlier])
    print(f"{home.name}: {seconds:.1f} s ({ended - began:.1f} s after the command)")
    return seconds


def invitation_in(screen: Path) -> str | None:
    return next((word for word in screen.read_text().split() if word.startswith("shoal1")), None)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--screens", action="store_true", help="print what the host and the friend have shown")
    parser.add_argument("--serve", type=Path, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.serve:
        serve_hub(arguments.serve)
    file = Path(hf_hub_download(MODEL, WEIGHTS, local_files_only=True))
    cached = {"HF_HUB_CACHE": str(file.parents[3]), "HF_HUB_OFFLINE": "1"}
    hosting = ("-m", "shoal", "finetune", MODEL, str(DATA), "--host", "--private", "--threads", "1")
    with tempfile.TemporaryDirectory() as name, labs.up(clusters.parse(CLUSTER)) as lab:
        root = Path(name)
        with python(lab, "hub", root / "hub", {}, __file__, "--serve", str(file)) as requests:
            wait_until(requests.read_text, requests)
            program = f"from huggingface_hub import hf_hub_download; hf_hub_download({MODEL!r}, {WEIGHTS!r})"
            alone_s = download_s(lab, root / "huggingface_hub", requests, "-c", program)
            with python(lab, "host", root / "host", cached, *hosting) as screen:
                wait_until(lambda: invitation_in(screen) and "waiting for members" in screen.read_text(), screen)
                joining = ("-m", "shoal", "join", str(invitation_in(screen)), "--name", "friend", "--data", str(DATA))
                together_s = download_s(lab, root / "shoal", requests, *joining)
        if arguments.screens:
            print(screen.read_text(), (root / "shoal" / "screen").read_text(), sep="\n")
    print(f"{file.stat().st_size / 1e6:.0f} MB in {together_s / alone_s:.2f} times the Hub's own time")


if __name__ == "__main__":
    main()
