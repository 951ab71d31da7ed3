"""A user's own strategy of every kind, written as the manual describes."""

# pyright: reportAttributeAccessIssue=false, reportIncompatibleMethodOverride=false

from collections.abc import Mapping, Sequence

import torch
from torch import nn

from shoal.compress import Packet
from shoal.core.world import Tag, Work, dense
from shoal.data import Corpus
from shoal.mixing import Context, Traits
from shoal.schedule import Action


class Numbers:
    def __init__(self, values):
        self.values = values

    def __len__(self):
        return len(self.values)

    def batch(self, samples):
        x = self.values[list(samples)]
        return x, x.square()


class Squares(Corpus):
    tokens_per_sample, vocab = 1, None

    def __init__(self, count=64):
        values = torch.linspace(-1, 1, count).unsqueeze(1)
        self.train, self.held_out = Numbers(values), Numbers(values[::8])

    def digest(self):
        return str(float(self.train.values.sum()))


def model(width=4):
    return nn.Sequential(nn.Linear(1, width), nn.Tanh(), nn.Linear(width, width), nn.Tanh(), nn.Linear(width, 1))


def loss(model, batch):
    x, y = batch
    return (model(x) - y).square().sum(), y.numel()


class Descent(torch.optim.Optimizer):
    def __init__(self, params, lr):
        super().__init__(params, {"lr": lr})

    def step(self, closure=None):
        for group in self.param_groups:
            for p in group["params"]:
                p.data.add_(p.grad, alpha=-group["lr"])


class Half:
    """A codec: half the bits of each element."""

    name = "released.own.strategies:Half"
    unbiased = lossless = False

    def __init__(self, options=None):
        pass

    def contraction(self, numel):
        return 0.99

    def nbytes(self, numel, itemsize):
        return 2 * numel

    def encode(self, x, generator=None):
        return Packet((x.reshape(-1).to(torch.bfloat16),))

    def decode(self, packet, like):
        return packet.parts[0].to(like.dtype).reshape(like.shape)


def one_by_one(devices: Sequence[str], microbatches: int) -> Mapping[str, Sequence[Action]]:
    """A schedule: a micro-batch begins when the one before it is done."""
    actions: dict[str, list[Action]] = {device: [] for device in devices}
    for m in range(microbatches):
        for stage, device in enumerate(devices):
            actions[device].append(Action("F", stage, m))
        for stage, device in reversed(list(enumerate(devices))):
            actions[device].append(Action("B", stage, m))
    return actions


class Towards:
    """A topology: everybody takes a little of everybody."""

    fixed, directed = True, False

    def period(self, peers, island):
        return 1

    def takes(self, peers, island, t, me):
        return {peer: 0.1 if peer != me else 1 - 0.1 * (len(peers) - 1) for peer in peers}

    def gives(self, peers, island, t, me):
        return [peer for peer in peers if peer != me]

    def group(self, peers, island, t, me):
        return None


class Exchange:
    """A mixing: a local step, then the mean with everybody, by messages."""

    traits = Traits()

    def __init__(self, context: Context) -> None:
        self.world, self.gate = context.world, context.gate

    async def begin(self, t):
        return t

    async def update(self, block, t):
        scale = await self.gate.scale(block, t)
        await self.world.run(lambda: block.step(None, scale), Work("update", lane="update"))
        others = [peer for peer in block.owners.peers if peer != self.world.me]
        tag, mine = Tag("own", t, (block.spec.name,)), block.x.detach().clone()
        sends = [self.world.spawn(self.world.send(peer, tag, dense(mine)), "own") for peer in others]
        parts = {peer: (await self.world.recv(tag, source=peer)).one(mine) for peer in others}
        parts[self.world.me] = mine
        mean = torch.stack([parts[peer] for peer in block.owners.peers]).mean(0)
        await self.world.run(lambda: block.x.detach().copy_(mean), Work("mix", lane="update"))
        for send in sends:
            await send

    async def end(self, t):
        pass

    async def settle(self):
        pass

    async def leave(self):
        pass
