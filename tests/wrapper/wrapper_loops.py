"""The per-process loops of `test_wrapper`."""

from __future__ import annotations

import io
import multiprocessing
import os
import time
import warnings
from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from shoal import DecentralizedDataParallel
from shoal.errors import ShoalError, UserError
from wrapper.loops import WAITS
from wrapper.user_loops import Place, adamw, build, net, plain


def names(rank: int) -> Any:
    """A module's names through the wrapper."""
    torch.manual_seed(rank)
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 1))
    model[0].requires_grad_(False)
    model.get_buffer("1.running_mean").fill_(float(rank))
    plain_names = list(model.state_dict())
    (optimizer,) = adamw(model)
    with DecentralizedDataParallel(model, optimizer, **WAITS) as ddp:
        at_start = {name: t.clone() for name, t in ddp.state_dict().items()}
        fresh = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 1))
        fresh.load_state_dict(ddp.state_dict())
        same = list(ddp.state_dict()) == plain_names == list(fresh.state_dict())
        same = same and [name for name, _ in ddp.named_parameters()] == [name for name, _ in fresh.named_parameters()]
        return at_start, same and ddp.training and ddp.me == f"rank-{rank}"


def resumed(rank: int, mixing: str, cut: int) -> dict[str, Tensor]:
    """Six steps, cut into two wrappers after `cut` of them (0: not at all). The second starts from other values."""
    saved = io.BytesIO()
    for first, last in ((0, cut), (cut, 6)):
        if first == last:
            continue
        model = net(6, 9, 1)
        (optimizer,) = adamw(model)
        schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 8)
        if not first:
            torch.manual_seed(5)
            model.load_state_dict(net(6, 9, 1).state_dict())
        with DecentralizedDataParallel(model, optimizer, mixing=mixing, **WAITS) as ddp:
            if first:
                saved.seek(0)
                found = torch.load(saved, weights_only=True)
                ddp.load_state_dict(found["model"])
                optimizer.load_state_dict(found["optimizer"])
                schedule.load_state_dict(found["schedule"])
                ddp.load_training_state(found["training"])
            for t in range(first, last):
                x, y = Place(rank, 2, [], []).batch(t)
                optimizer.zero_grad()
                nn.functional.mse_loss(ddp(x), y).backward()
                optimizer.step()
                schedule.step()
            parts = {"model": ddp.state_dict(), "optimizer": optimizer.state_dict()}
            saved.seek(0)
            torch.save({**parts, "schedule": schedule.state_dict(), "training": ddp.training_state()}, saved)
    return {name: t.clone() for name, t in model.state_dict().items()}


def moved(rank: int, folder: str, resume: bool, mixing: str) -> Any:
    """Three steps, saved in `folder`; or, after `resume`, what two processes have saved there, and two steps without
    data. Values when the loop begins and when it ends, steps done, and warnings."""
    (model,), (optimizer,) = build("plain")
    with (
        warnings.catch_warnings(record=True) as warned,
        DecentralizedDataParallel(model, optimizer, mixing=mixing, **WAITS) as ddp,
    ):
        warnings.simplefilter("always")
        if resume:
            saved = torch.load(f"{folder}/{rank % 2}.pt", weights_only=True)
            ddp.load_state_dict(saved["model"])
            ddp.load_training_state(saved["training"])
        begun = {name: p.detach().clone() for name, p in ddp.named_parameters()}
        for t in range(2 if resume else 3):
            optimizer.zero_grad()
            if not resume:
                x, y = Place(rank, 2, [], []).batch(t)
                nn.functional.mse_loss(ddp(x), y).backward()
            optimizer.step()
        if not resume:
            torch.save({"model": ddp.state_dict(), "training": ddp.training_state()}, f"{folder}/{rank}.pt")
        return (
            begun,
            {n: p.detach().clone() for n, p in ddp.named_parameters()},
            ddp.steps,
            [str(w.message) for w in warned],
        )


def reloaded(rank: int) -> list[dict[str, Tensor]]:
    """Load an earlier state mid-run, with an exchange in flight: the same steps give the same bits."""
    (model,), _ = build("plain")
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    ends = []
    with DecentralizedDataParallel(model, optimizer, **WAITS) as ddp:
        start = {name: t.clone() for name, t in ddp.state_dict().items()}
        training = ddp.training_state()
        for _ in range(2):
            for t in range(3):
                x, y = Place(rank, 2, [], []).batch(t)
                optimizer.zero_grad()
                nn.functional.mse_loss(ddp(x), y).backward()
                optimizer.step()
            ends.append({name: t.clone() for name, t in ddp.state_dict().items()})
            ddp.load_state_dict(start)
            ddp.load_training_state(training)
    return ends


def evaluated(rank: int) -> Any:
    """The first process evaluates alone after every step; all look at the mean model before the first and after."""
    (model,), (optimizer,) = build("plain")
    with DecentralizedDataParallel(model, optimizer, **WAITS) as ddp:
        first = [p.detach().clone() for p in ddp.mean_model().parameters()]
        loop = plain(Place(rank, 2, [ddp], [optimizer]))
        for k, (_, step) in enumerate(loop):
            step()
            if rank == 0:
                ddp.eval()
                ddp(torch.ones(2, 6, dtype=torch.float64))
                ddp.train()
            if k == 2:
                ddp.mean_model()
        mean = [p.detach().clone() for p in ddp.mean_model().parameters()]
        return first, mean, [p.detach().clone() for p in ddp.parameters()]


def closed(rank: int, mixing: str) -> list[list[Tensor]]:
    """Five steps without and with a closure that computes the gradients; the same after looking at the mean."""
    ends = []
    for how in ("plain", "closure", "averaged"):
        (model,), (optimizer,) = build("plain")
        with DecentralizedDataParallel(model, optimizer, mixing=mixing, **WAITS) as ddp:
            for t in range(5):
                x, y = Place(rank, 2, [], []).batch(t)

                def closure(x: Tensor = x, y: Tensor = y, model: Any = ddp, optimizer: Any = optimizer) -> float:
                    optimizer.zero_grad()
                    loss = nn.functional.mse_loss(model(x), y)
                    loss.backward()
                    return float(loss.detach())

                if how == "closure":
                    assert optimizer.step(closure) > 0.0
                    continue
                closure()
                if how == "averaged":
                    with ddp.averaged(), ddp.averaged():
                        pass
                optimizer.step()
            ends.append([p.detach().clone() for p in ddp.parameters()])
    return ends


def averaged(rank: int, inference: bool) -> Any:
    """Local parameters and buffers before, inside and after `averaged`, and the reported distance.

    Args:
        inference: the first mean is computed in inference mode, and training continues afterwards.
    """
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(6, 4), nn.BatchNorm1d(4), nn.Linear(4, 1)).double()
    (optimizer,) = adamw(model)
    with (
        warnings.catch_warnings(record=True) as warned,
        DecentralizedDataParallel(model, optimizer, drift_alarm=1e-6, **WAITS) as ddp,
    ):
        warnings.simplefilter("always")
        assert ddp.consensus_distance is None
        for t in range(3):
            x, y = Place(rank, 2, [], []).batch(t)
            optimizer.zero_grad()
            nn.functional.mse_loss(ddp(x), y).backward()
            optimizer.step()
            if inference and t < 2:
                with torch.inference_mode():
                    assert ddp.mean_model()(x).is_inference()
        before = {name: t.clone() for name, t in ddp.state_dict().items()}
        with torch.inference_mode(inference), ddp.averaged():
            inside = {name: t.clone() for name, t in model.state_dict().items()}
        after = {name: t.clone() for name, t in ddp.state_dict().items()}
        said = [str(each.message) for each in warned]
        return before, inside, after, ddp.steps, ddp.own_checkpoint, (ddp.consensus_distance, ddp.drift), said


def unequal_shares(rank: int) -> list[Tensor]:
    """All-reduce, where in step 1 the second process has no data."""
    (model,), (optimizer,) = build("plain")
    with DecentralizedDataParallel(model, optimizer, mixing="all-reduce", **WAITS) as ddp:
        for t in range(3):
            x, y = Place(rank, 2, [], []).batch(t)
            optimizer.zero_grad()
            if (rank, t) != (1, 1):
                nn.functional.mse_loss(ddp(x), y).backward()
            optimizer.step()
        found = [p.detach().clone() for p in ddp.parameters()]
    optimizer.step()  # closed: a plain optimizer again
    assert not torch.equal(found[0], next(model.parameters()))
    return found


def read(rank: int, workers: int) -> list[Tensor]:
    """Two epochs of a DataLoader, whose workers are started while the last step's parameters travel."""
    (model,), (optimizer,) = build("plain")
    x, y = Place(rank, 2, [], []).batch(0, size=24)
    this: Any = multiprocessing.current_process()
    was = this._config.get("daemon")
    this._config["daemon"] = False  # which the tests' processes are, and may have no children
    try:
        how: dict[str, Any] = {"num_workers": workers, "multiprocessing_context": "fork" if workers else None}
        loader = DataLoader(TensorDataset(x, y), batch_size=4, **how)
        with DecentralizedDataParallel(model, optimizer, **WAITS) as ddp:
            for _ in range(2):
                for a, b in loader:
                    optimizer.zero_grad()
                    nn.functional.mse_loss(ddp(a), b).backward()
                    optimizer.step()
            assert ddp.steps == (6,)
            return [p.detach().clone() for p in ddp.parameters()]
    finally:
        this._config["daemon"] = was


def weighted(rank: int, valid: Sequence[int]) -> list[float | None]:
    """The mean gradient of a weight that is 1, where the loss of every valid token of process k is this weight, times
    ``(1, 7, 5)[k]``: after a step with `valid` of them, and after one without any."""
    model = nn.Linear(1, 1, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    found = []
    with DecentralizedDataParallel(model, optimizer, mixing="all-reduce", **WAITS) as ddp:
        for count in (valid[rank], 0):
            ddp.batch_weight = count
            optimizer.zero_grad()
            ddp(torch.full((count, 1), (1.0, 7.0, 5.0)[rank])).mean().backward()  # NaN of none
            optimizer.step()
            found.append(None if model.weight.grad is None else float(model.weight.grad))
    return found


ASYNCHRONOUS_STEPS = 10


def said(rank: int, case: str) -> str:
    """The wrapper's message for a mistake that both processes make, or only the second."""
    try:
        _mistake(rank, case)
    except ShoalError as error:
        return f"{type(error).__name__}: {error}"
    return "nothing"


def _mistake(rank: int, case: str) -> None:
    model = net(6, 9, 1) if (case, rank) != ("another model", 1) else net(6, 8, 1)
    if case == "one more layer" and rank:
        model.append(nn.Linear(1, 1).double())
    if case == "lazy":
        model.append(nn.LazyLinear(1))
    if case == "another dtype" and rank:
        model.half()
    if case == "frozen on one" and rank:
        model[0].requires_grad_(False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    if case == "another model's optimizer":
        optimizer = torch.optim.SGD(net(6, 9, 1).parameters(), lr=0.1)
    settings: dict[str, Any] = {"mixing": "gossip", **WAITS}
    if case == "mixing":
        settings["mixing"] = "gosip"
    if case == "topology":
        settings["topology"] = "rinng"
    if case == "mixing on one" and rank:
        settings["mixing"] = "none"
    if case.startswith("its own optimizer"):
        settings["mixing"] = "one-bit-adam"
    if case == "its own optimizer, scaled":
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
    scaler = torch.amp.GradScaler("cpu", enabled=case.endswith("scaled"))
    if case == "rests":
        settings["mixing"] = "oscars"
    if case == "momentum":
        settings["mixing"] = "dmsgd"
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    if case == "changing":
        settings |= {"mixing": "dmsgd", "topology": "random-matching"}
    if case == "two optimizers":
        settings["mixing"] = "ad-psgd"
        both: Any = [torch.optim.SGD(part.parameters(), lr=0.1) for part in (model[0], model[2:])]
        optimizer = both
    if case == "changed":
        settings |= {"mixing": "hop", "topology": "complete"}
    if case == "skip":
        settings |= {"mixing": "hop", "topology": "complete"}
    if case == "bounded":
        settings["mixing"] = "ad-psgd"
    if case in ("state", "keep"):
        settings["mixing"] = "local-sgd" if case == "state" else "gradient-flow"
    options: dict[str, dict[str, Any]] = {
        "option": {"speed": 3},
        "order": {"order": "combine-then-adapt"},
        "codec": {"codec": "int2"},
        "state": {"state": "reset"},
        "keep": {"keep": 0.5},
        "skip": {"max_gap": 3, "staleness": 1, "skip": 2},
        "bounded": {"staleness": 2},
    }
    settings["options"] = options.get(case)
    lbfgs: Any = torch.optim.LBFGS(model.parameters())
    if case == "closure":
        optimizer = lbfgs
    with DecentralizedDataParallel(model, optimizer, **settings) as ddp:
        if case == "wrapped":
            DecentralizedDataParallel(ddp, optimizer, **settings)
        x, y = Place(rank, 2, [], []).batch(0)
        for _ in range(2):
            optimizer.zero_grad()
            nn.functional.mse_loss(ddp(x.to(model.get_parameter("0.weight").dtype)), y).backward()
            if case == "weight":
                ddp.batch_weight = -1.0
            if case == "unfrozen":
                extra = nn.Parameter(torch.ones(2))
                extra.grad = torch.ones(2)
                optimizer.add_param_group({"params": [extra]})
            if case == "inside averaged":
                with ddp.averaged():
                    optimizer.step()
            if case.endswith("scaled"):
                scaler.scale(torch.ones(()))
                scaler.step(optimizer)
            if case == "closure":
                lbfgs.step(partial(nn.functional.mse_loss, ddp(x), y))
            optimizer.step()
            if case == "changed":
                with torch.no_grad():
                    model.get_parameter("0.weight").clamp_(-0.01, 0.01)
            if case == "cast":
                model.float()
                y = y.float()


def asynchronous(rank: int, mixing: str, options: dict[str, Any], topology: str | None, slow: int) -> Any:
    """Constant gradients of rank + 1, with process `slow` delayed. Returns the final values and the time of every
    step. Before the third step all reload the initial state, which drops what is in flight."""
    model = nn.Linear(3, 2).double()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    settings: dict[str, Any] = {"mixing": mixing, "options": options, "topology": topology, "bucket_bytes": 32, **WAITS}
    with DecentralizedDataParallel(model, optimizer, **settings) as ddp:
        start = {name: p.detach().clone() for name, p in model.named_parameters()}
        done = []
        for t in range(ASYNCHRONOUS_STEPS):
            if t == 2:
                ddp.load_state_dict(start)
            if rank == slow:
                time.sleep(0.2)
            for p in model.parameters():
                p.grad = torch.full_like(p, float(rank + 1))
            optimizer.step()
            done.append(time.monotonic())
        mean = {name: p.detach().clone() for name, p in ddp.mean_model().named_parameters()}
        try:
            with ddp.averaged():
                refused = ""
        except UserError as error:
            refused = str(error)
    return start, {name: p.detach() for name, p in model.named_parameters()}, mean, done, refused


def grouped(rank: int) -> Any:
    """Of three processes, the second trains alone; then a device mesh defines the groups."""
    from torch import distributed
    from torch.distributed.device_mesh import init_device_mesh

    distributed.init_process_group("gloo")
    try:
        groups: list[Any] = [distributed.new_group(ranks) for ranks in ([0, 2], [1])]
        mesh = init_device_mesh("cpu", (1, 3), mesh_dim_names=("model", "replicate"))
        (model,), (optimizer,) = build("plain")
        weight = model.get_parameter("0.weight")
        with torch.no_grad():
            weight.fill_(float(rank + 5))
        with DecentralizedDataParallel(model, optimizer, process_group=groups[rank % 2], **WAITS) as ddp:
            apart, value = ddp.peers, float(weight[0, 0])
        (model,), (optimizer,) = build("plain")
        with DecentralizedDataParallel(model, optimizer, process_group=mesh["replicate"], **WAITS) as ddp:
            together = ddp.peers
        try:
            DecentralizedDataParallel(model, optimizer, process_group=mesh, **WAITS)
        except UserError as error:
            return apart, value, together, str(error)
        return None
    finally:
        distributed.destroy_process_group()


def initialised(rank: int, method: str) -> Any:
    """Only ``init_process_group`` was told where the processes meet."""
    from torch import distributed

    for name in ("MASTER_ADDR", "MASTER_PORT", "RANK", "WORLD_SIZE", "TORCHELASTIC_USE_AGENT_STORE"):
        del os.environ[name]
    distributed.init_process_group("gloo", init_method=method, rank=rank, world_size=2)
    try:
        found = []
        for value in (3.0, 4.0):  # one wrapper after another
            (model,), (optimizer,) = build("plain")
            with torch.no_grad():
                model.get_parameter("0.weight").fill_(value + rank)
            with DecentralizedDataParallel(model, optimizer, **WAITS) as ddp:
                found.append((ddp.peers, float(ddp.get_parameter("0.weight")[0, 0])))
        return found
    finally:
        distributed.destroy_process_group()
