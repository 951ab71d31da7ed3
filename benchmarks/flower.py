"""Shoal's federated averaging against Flower's FedAvg: accuracy, time and bytes per round.

    pip install --target flower flwr
    python benchmarks/flower.py flower    # two minutes; needs scikit-learn, and root for a network namespace

Flower gets its own folder because it pins older versions of Shoal's dependencies. Ten clients with label-skewed digits
train an MLP, each in its own process, from the same weights and on the same batches on both sides. Flower runs its gRPC
server and clients directly, the path with the least overhead. Its server evaluates; Shoal's members evaluate their own
held-out data, whose union is the same. Bytes are those on the loopback interface. Shoal's aggregator is one of the ten,
so it sends nine tenths as many models. Everything runs in a network namespace without a way out.

Results, measured once on two EPYC cores. Accuracy is within 0.3 points of Flower's at 0.90 of its bytes, or within 0.6
points at 0.17 with compression. A round takes 2.4 times Flower's 0.14 s, because a worker's event loop costs as much as
its steps of 2 ms.
"""

# pyright: reportMissingImports=false
from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import tempfile
import time
from multiprocessing import get_context
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F

EXAMPLES = Path(__file__).resolve().parents[1] / "examples"
CLIENTS, ROUNDS, PERIOD, BATCH, RATE, WIDTH = 10, 60, 10, 16, 0.1, 256
SHOWN = 5
"""The accuracy is printed after every so many rounds, and compared after each."""
ADDRESS, DEADLINE_S = "127.0.0.1:29600", 600
JOB = f"""
folder = "{EXAMPLES / "models"}"
model = {{ factory = "digits:mlp", args.width = {WIDTH}, loss = "shoal.models.losses:classification" }}
data = {{ source = "digits:corpus", held_out = 0.2, clients = {{ by = "label", alpha = 0.3 }} }}
batch = {{ size = {CLIENTS * BATCH}, micro = {BATCH} }}
optimizer = {{ name = "sgd", lr = {RATE} }}
schedule = {{ name = "constant", warmup = 0 }}
mixing = {{ name = "federated", period = {PERIOD} }}
[run]
steps = {ROUNDS * PERIOD}
eval_every = {PERIOD}
log_every = {PERIOD}
eval_batches = 100
threads = 1
peer_deadline = "120 s"
"""
COMPRESSED = ("--set", "mixing.codec=int4", "--set", "mixing.broadcast_codec=int8")


class Round(NamedTuple):
    """The held-out accuracy after a round, and the clock and the loopback's byte counter at that moment."""

    accuracy: float
    at_s: float
    total_bytes: int


def measured(accuracy: float) -> Round:
    loopback = next(line for line in Path("/proc/net/dev").read_text().splitlines() if "lo:" in line)
    return Round(accuracy, time.monotonic(), int(loopback.partition(":")[2].split()[0]))


def cost_per_round(rounds: list[Round]) -> tuple[float, float]:
    """Mean seconds and bytes, without the first and the last round, which include the start and the checkpoint."""
    first, *between, last = rounds[:-1]
    return (last.at_s - first.at_s) / (len(between) + 1), (last.total_bytes - first.total_bytes) / (len(between) + 1)


def run_shoal(folder: Path, *options: str) -> list[Round]:
    command = [sys.executable, "-m", "shoal", "train", "job.toml", "--workers", str(CLIENTS), "--json", *options]
    with subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE) as process:
        reports = (json.loads(line) for line in process.stdout or ())
        rounds = [measured(report["accuracy"]) for report in reports if report["kind"] == "eval" and report["step"]]
    if process.returncode:
        sys.exit("shoal train failed")
    return rounds


def save_problem(folder: Path) -> None:
    """Save the initial model, each client's batches and the held-out set of Shoal's job, for Flower."""
    from shoal import job as jobs
    from shoal.core import loading
    from shoal.core.private import own_corpus
    from shoal.data import samples_at

    job = jobs.load(folder / "job.toml")
    loaded, peers, clients = loading.load(job), [f"worker-{n}" for n in range(CLIENTS)], []
    for peer in peers:
        train = own_corpus(job, loaded.corpus, peers, peer).train
        spans = [(step * BATCH, (step + 1) * BATCH) for step in range(ROUNDS * PERIOD)]
        clients.append((len(train), [train.batch(samples_at(train, job.run.seed, [span])) for span in spans]))
    held_out = loaded.corpus.held_out
    torch.save((loaded.model, clients, held_out.batch(range(len(held_out)))), folder / "problem.pt")


def run_flower(folder: Path, installation: str) -> list[Round]:
    save_problem(folder)
    environment = {**os.environ, "PYTHONPATH": installation, "FLWR_LOG_LEVEL": "ERROR"}
    environment |= {"FLWR_TELEMETRY_ENABLED": "0", "FLWR_DISABLE_UPDATE_CHECK": "1", "FLWR_HOME": str(folder)}
    subprocess.run([sys.executable, __file__, "--flower", folder], env=environment, check=True, timeout=DEADLINE_S)
    return [Round(*each) for each in json.loads((folder / "flower.json").read_text())]


def flower_federation(folder: Path) -> None:
    """Flower's server, and its clients in forked processes."""
    from flwr.client import NumPyClient, start_client
    from flwr.common import ndarrays_to_parameters
    from flwr.server import ServerConfig, start_server
    from flwr.server.strategy import FedAvg

    torch.set_num_threads(1)
    model, clients, (images, labels) = torch.load(folder / "problem.pt", weights_only=False)
    optimizer, rounds = torch.optim.SGD(model.parameters(), lr=RATE), list[Round]()

    def arrays() -> list[Any]:
        return [parameter.detach().numpy() for parameter in model.parameters()]

    def assign(values: list[Any]) -> None:
        for array, value in zip(arrays(), values, strict=True):
            array[...] = value

    class Client(NumPyClient):
        def __init__(self, samples: int, batches: list[Any]) -> None:
            self.samples, self.batches = samples, iter(batches)

        def fit(self, parameters: list[Any], config: Any) -> Any:
            assign(parameters)
            for _ in range(PERIOD):
                inputs, targets = next(self.batches)
                optimizer.zero_grad()
                F.cross_entropy(model(inputs), targets).backward()
                optimizer.step()
            return arrays(), self.samples, {}

    def join(client: Client) -> None:
        wait_for_server()
        start_client(server_address=ADDRESS, client=client.to_client(), insecure=True)

    @torch.no_grad()
    def evaluate(number: int, parameters: list[Any], config: Any) -> None:
        assign(parameters)
        if number:
            rounds.append(measured((model(images).argmax(1) == labels).double().mean().item()))

    processes = [get_context("fork").Process(target=join, args=(Client(*each),), daemon=True) for each in clients]
    for process in processes:
        process.start()
    strategy = FedAvg(
        min_fit_clients=CLIENTS,
        min_available_clients=CLIENTS,
        fraction_evaluate=0.0,
        evaluate_fn=evaluate,
        accept_failures=False,
        initial_parameters=ndarrays_to_parameters(arrays()),
    )
    start_server(server_address=ADDRESS, config=ServerConfig(num_rounds=ROUNDS), strategy=strategy)
    (folder / "flower.json").write_text(json.dumps(rounds))
    for process in processes:
        process.join(10)


def wait_for_server() -> None:
    """Flower's clients fail if their server does not listen yet."""
    host, port = ADDRESS.split(":")
    while True:
        with socket.socket() as probe:
            if probe.connect_ex((host, int(port))) == 0:
                return
        time.sleep(0.2)


def compare(installation: str) -> None:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "job.toml").write_text(JOB)
        results = {"Flower": run_flower(folder, installation), "Shoal": run_shoal(folder)}
        results["Shoal, compressed"] = run_shoal(folder, *COMPRESSED)
    print(f"{'accuracy in round':20}", *(f"{number:5}" for number in range(SHOWN, ROUNDS + 1, SHOWN)))
    for name, rounds in results.items():
        print(f"{name:20}", *(f"{100 * each.accuracy:5.1f}" for each in rounds[SHOWN - 1 :: SHOWN]))
    print(f"\n{'per round':20}{'seconds':>9}{'× Flower':>10}{'MB':>8}{'× Flower':>10}{'largest gap, points':>21}")
    costs = {name: cost_per_round(rounds) for name, rounds in results.items()}
    for name, (seconds, nbytes) in costs.items():
        gap = max(abs(a.accuracy - b.accuracy) for a, b in zip(results[name], results["Flower"], strict=True))
        slower, larger = seconds / costs["Flower"][0], nbytes / costs["Flower"][1]
        print(f"{name:20}{seconds:9.3f}{slower:10.2f}{nbytes / 1e6:8.2f}{larger:10.2f}{100 * gap:21.1f}")


def main() -> None:
    isolated = [name for _, name in socket.if_nameindex()] == ["lo"]
    match sys.argv[1:]:
        case ["--flower", folder] if isolated:
            flower_federation(Path(folder))
        case ["--isolated", installation] if isolated:
            subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
            compare(installation)
        case [installation] if Path(installation, "flwr").is_dir():
            again = [sys.executable, os.path.abspath(__file__), "--isolated", os.path.abspath(installation)]
            os.execvp("unshare", ["unshare", "--net", *again])
        case _:
            print("skipped: name the folder of `pip install --target FOLDER flwr`")


if __name__ == "__main__":
    main()
