"""Members that Shoal itself no longer calls still do what they did in a release."""

from __future__ import annotations

import asyncio
from unittest import mock

import pytest
import torch
from shoal.plan import BlockSpec, ParamSlice
from shoal.predict import Forecast
from shoal.predict.choices import Choice
from shoal.state import LentBlock, ShardBlock
from shoal.world import Owners
from torch import nn

from shoal.errors import Replaced, UserError
from shoal.mixing.pipe_sgd import PipeSGD


@pytest.mark.parametrize("sparse", [False, True])
@pytest.mark.parametrize("shards", [False, True])
def test_a_lent_block_averages_a_loop_s_gradients(shards: bool, sparse: bool) -> None:
    used, unused = params = [nn.Parameter(torch.ones(2, 2)) for _ in range(2)]
    slices = tuple(ParamSlice(name=name, shape=(2, 2), dtype="float32") for name in "ab")
    given = (BlockSpec(name="block", slices=slices, decay=False, ready=1.0), Owners(epoch=0, peers=("a",)), params)
    block = ShardBlock(*given, [p.detach() for p in params]) if shards else LentBlock(*given, gradients=True)
    block.sparse, used.grad = sparse, torch.full((2, 2), 4.0)
    block.gather(0.5)
    block.wire[block.numel] += 1.5  # another peer's weight, with a gradient of zero
    block.scatter()
    assert unused.grad is None and used.grad.is_sparse == sparse
    assert torch.equal(used.grad.to_dense(), torch.ones(2, 2))

    block.check_lent()
    block.give_back()
    used.data = used.data.clone()
    with pytest.raises(UserError, match="'a' has left its block"):
        block.check_lent()


def test_a_forecast_is_made_of_rehearsed_seconds() -> None:
    rest = {"compute_s": 0.5, "sent_bytes": 0.0, "every": 1, "dollars": None}
    made = Forecast(choice=Choice(mixing="all-reduce"), formula=None, rehearsed_s=2.0, **rest)
    assert (made.step_s, made.rehearsed_s, made.source, made.exposed_s) == (2.0, 2.0, "rehearsal", 1.5)


def test_pipe_sgd_exchanges_messages_under_the_released_name() -> None:
    world = mock.Mock(me="a", send=mock.AsyncMock(), recv=mock.AsyncMock(return_value="from b"))
    mixing = PipeSGD(mock.Mock(world=world, options=None, blocks=[]))
    tag = mock.Mock()
    with pytest.warns(Replaced, match="swap_direct"):
        messages, _ = asyncio.run(mixing.swap_straight(tag, ["b"], ["a", "b"], "from a"))
    assert messages == {"b": "from b"}
    world.send.assert_awaited_once_with("b", tag, "from a")
