"""Take the picture of a club's page: ``python docs/club_picture.py``. It needs Linux, root and Chromium.

Six real members train a miniature model on this machine, in a network that has only loopback. One of them leaves.
"""

import os
import signal
import sys
import tempfile
import threading
import time
from contextlib import ExitStack
from pathlib import Path

from PIL import Image

FOLDER = Path(__file__).resolve().parent
sys.path.insert(0, str(FOLDER.parent / "tests"))

from browser import chromium  # noqa: E402
from cli.test_joining import ALL_REDUCE, Machine, until  # noqa: E402

FRIENDS = ("Lab workstation", "Gaming PC", "Old laptop", "Attic server", "Library desktop")
JOB = f"""
name = "club"
model.args = {{ width = 32, layers = 1, heads = 2 }}
data = {{ source = "files", files = ["{FOLDER / "elastic.md"}"], sequence = 32 }}
batch = {{ size = 24, micro = 12 }}
optimizer.lr = 0.003
run = {{ steps = 5000, threads = 1, log_every = 5, eval_every = 100, eval_batches = 1 }}
"""


def main() -> None:
    with tempfile.TemporaryDirectory() as root, chromium(Path(root, "profile")) as browser, ExitStack() as stack:
        network = f"/proc/{os.getpid()}/task/{threading.get_native_id()}/ns/net"
        host = Machine(Path(root, "host"), network)
        (host.home / "job.toml").write_text(JOB)
        programs = [host.start("host", "job.toml", "--name", "Club room", *ALL_REDUCE, "--json")]
        stack.callback(lambda: [program.kill() for program in programs])
        invitation = until(programs[0], "invitation")["invitation"]
        for number, name in enumerate(FRIENDS):
            threading.Thread(target=programs[-1].stdout.read, daemon=True).start()
            programs.append(
                Machine(Path(root, str(number)), network).start("join", invitation, "--name", name, "--json")
            )
            until(programs[-1], "step")
        programs[3].send_signal(signal.SIGINT)
        for _ in range(12):
            until(programs[-1], "step")
        print(host.run("peers"))  # noqa: T201
        programs.append(host.start("watch", "runs/club-open/1", "--port", "0"))
        browser.open(programs[-1].stdout.readline().split()[0], width=1000)
        time.sleep(1)
        browser.screenshot(FOLDER / "club.png", down_to='[data-part="club"]')
    Image.open(FOLDER / "club.png").convert("RGB").quantize(colors=256).save(FOLDER / "club.png", optimize=True)


if __name__ == "__main__":
    main()
