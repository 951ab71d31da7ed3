"""DDP's arguments, attributes, methods and names work, or the error says what to write."""

from __future__ import annotations

import copy
import inspect
import pickle
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import distributed, nn
from torch.distributed.algorithms import Join

from shoal import DecentralizedDataParallel
from shoal.errors import UserError
from shoal.wrapper import ddp_interface
from wrapper import oracles
from wrapper.loops import Loops
from wrapper.oracles import Values, assert_close, run, values, wrap

pytestmark = pytest.mark.system

DDP = nn.parallel.DistributedDataParallel


def test_every_argument_of_ddp_is_accepted_or_has_a_remedy() -> None:
    handled = {*ddp_interface.ACCEPTED, *ddp_interface.REFUSED, "module", "process_group"}
    assert set(inspect.signature(DDP).parameters) <= handled


def accumulated(rank: int) -> tuple[Values, Values, float]:
    """Eight micro-batches, with the attribute in place of ``no_sync``. Also the traffic, in gradients per step."""
    ends, sent = [], 0
    arguments: dict[str, Any] = {"find_unused_parameters": True, "gradient_as_bucket_view": True, "bucket_cap_mb": 1}
    with oracles.process_group():
        for wrapped in (True, False):
            model = oracles.model()
            optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
            net = wrap(model, optimizer, "all-reduce", **arguments) if wrapped else DDP(model, **arguments)
            assert net.find_unused_parameters and net.process_group is distributed.group.WORLD
            assert net.device == torch.device("cpu") and net.device_ids is None and net.require_backward_grad_sync
            sent = -net._world.sent_bytes if wrapped else sent
            for t in range(2):
                optimizer.zero_grad()
                for micro in range(8):
                    net.require_backward_grad_sync = micro == 7
                    oracles.loss(net, rank, t, micro).backward()
                optimizer.step()
            ends.append(values(model))
            if wrapped:
                sent += net._world.sent_bytes
                net.close()
    return ends[0], ends[1], sent / 2 / sum(8 * p.numel() for p in ends[0].values())


def test_ddps_arguments_and_attributes_work(loops: Loops) -> None:
    for found, expected, traffic in run(loops, 2, accumulated):
        assert_close(found, expected)
        assert 1 <= traffic < 1.5


def refusals(rank: int) -> list[str]:
    def message(call: Callable[[], object]) -> str:
        try:
            call()
        except UserError as error:
            return str(error)
        return "nothing"

    model = oracles.model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    found = [
        message(lambda: DecentralizedDataParallel(model, device_ids=[0])),
        message(lambda: DecentralizedDataParallel(model, [0])),  # type: ignore[list-item]
        message(lambda: wrap(model, optimizer, "gossip", device_ids=[0, 1])),
        message(lambda: wrap(model, optimizer, "gossip", mixed_precision=object())),
        message(lambda: wrap(model, optimizer, "gossip", find_unused_parameter=True)),
        message(lambda: wrap(model, optimizer, "gossip", collective="rnig")),
    ]
    with wrap(model, optimizer, "gossip") as ddp:
        return [*found, *map(message, (ddp.join, lambda: Join([ddp]), lambda: ddp.register_comm_hook(None, print)))]


def test_the_rest_says_what_to_write(loops: Loops) -> None:
    remedies = [
        "DecentralizedDataParallel(model, optimizer, ...)",
        "DecentralizedDataParallel(model, optimizer, ...)",
        "one process per device",
        "torch.autocast",
        "'find_unused_parameters'",
        "'ring'",
        "average_gradients() and optimizer.step()",
        "average_gradients() and optimizer.step()",
        'options={"codec": "fp16"}',
    ]
    (found,) = run(loops, 1, refusals)
    for message, remedy in zip(found, remedies, strict=True):
        assert remedy in message.replace('"find_unused_parameters"', "'find_unused_parameters'")


def nested(rank: int) -> None:
    outers: list[Callable[[Any], Any]] = [
        lambda net: nn.ModuleDict({"net": net}),
        lambda net: torch.compile(net, backend="eager"),
    ]
    with oracles.process_group():
        for outer_of in outers:
            model = oracles.model()
            start, optimizer = values(model), torch.optim.SGD(model.parameters(), lr=0.1)
            of_ddp = copy.deepcopy(outer_of(DDP(oracles.model())).state_dict())
            with wrap(model, optimizer, "gossip") as ddp:
                outer = outer_of(ddp)
                own = copy.deepcopy(outer.state_dict())
                assert list(own) == list(of_ddp) == [name for name, _ in outer.named_parameters()]
                released = {name.replace(".module.", "."): value for name, value in own.items()}
                bare = DDP(oracles.model()).state_dict()
                for module, state in ((outer, own), (outer, of_ddp), (outer, released), (ddp, bare)):
                    oracles.steps(ddp if isinstance(outer, nn.ModuleDict) else outer, optimizer, rank, range(1))
                    assert oracles.distance(values(model), start) > 1e-3
                    module.load_state_dict(state)
                    assert_close(values(model), start, atol=0)


def test_inside_another_module_the_names_are_ddps_and_load_again(loops: Loops) -> None:
    run(loops, 2, nested)


def published(rank: int, mixing: str) -> tuple[list[str], list[str]]:
    """The warnings of the documented ways to save, and of saving the plain model twice."""
    model = oracles.model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with wrap(model, optimizer, mixing) as ddp:
        with oracles.recorded_warnings() as documented:
            model.state_dict()  # before the first step
            oracles.steps(ddp, optimizer, rank, range(2))
            ddp.state_dict()
            ddp.mean_state_dict()
            ddp.mean_model().state_dict()
            pickle.loads(pickle.dumps(copy.deepcopy(model))).state_dict()
            with ddp.averaged():
                model.state_dict()
        with oracles.recorded_warnings() as plain:
            ddp.module.state_dict()
            ddp.module.state_dict()
    return documented, plain


def test_saving_one_replica_as_the_model_warns_once(loops: Loops) -> None:
    for documented, plain in run(loops, 2, published, "gossip"):
        assert not documented and len(plain) == 1 and "ddp.averaged()" in plain[0]
    assert run(loops, 2, published, "all-reduce") == [([], [])] * 2


def kept_mean(rank: int) -> None:
    model = oracles.model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with wrap(model, optimizer, "gossip") as ddp:
        best = ddp.mean_model()
        before = values(best)
        oracles.steps(ddp, optimizer, rank, range(2))
        assert oracles.distance(values(ddp.mean_model()), before) > 1e-3
        assert_close(values(best), before)


def test_a_mean_model_keeps_its_weights_when_the_next_is_made(loops: Loops) -> None:
    run(loops, 2, kept_mean)


def ignoring(rank: int, name: str) -> str:
    model = oracles.model()
    model.register_buffer("mask", torch.ones(3, dtype=torch.bool))
    model.register_buffer("rank", torch.tensor(float(rank)))
    DDP._set_params_and_buffers_to_ignore_for_model(model, [name])
    try:
        wrap(model, torch.optim.SGD(model.parameters()), "gossip").close()
    except UserError as error:
        return str(error)
    return "accepted"


@pytest.mark.parametrize("name", ["mask", "rank", "0.weight"])
def test_a_tensor_that_ddp_would_keep_per_process_is_refused(loops: Loops, name: str) -> None:
    for said in run(loops, 2, ignoring, name):
        assert ("accepted" if name == "mask" else f"keep {name!r} per process") in said
