"""Small networks for pipelines, and images to train them on: what a job names as ``worker.networks:Net``."""

from __future__ import annotations

import itertools
from collections.abc import Sequence

import torch
from torch import Tensor, nn

from shoal.data import Corpus

LOSS = 'loss="shoal.models.losses:classification"'
DATA = 'data={source="runtime.worker.networks:Made"}'
NET, PERCEPTRON, TOWERS, GATED = (
    (f'model={{factory="runtime.worker.networks:{name}", {LOSS}}}', DATA)
    for name in ("Net", "Perceptron", "Towers", "Gated")
)
"""Overrides of a job that train one of them."""
CHOOSY = (f'model={{factory="runtime.worker.networks:Choosy", {LOSS}}}', DATA)
CHOOSY_LAYERS = 'layers=["stem", "blocks.*", "pool", "head"]'
SPELLER = (
    'model={{factory="runtime.worker.networks:Speller", args={{dropout={dropout}}}, '
    'loss="shoal.models.losses:next_token"}}'
)
SPELLER_LAYERS = 'layers=["embed", "blocks.*", "norm", "head"]'
"""Into `[plan]`, since neither can be captured otherwise."""


def bigram(**args: float) -> str:
    """The override of a job that trains a `Bigram`."""
    values = ", ".join(f"{name}={value}" for name, value in args.items()).lower()
    return f'model={{factory="runtime.worker.networks:Bigram", args={{{values}}}}}'


LIGHT = (bigram(width=32, dropout=0.1), "batch.size=7")
"""Overrides that keep the small job's dropout, tied weights, unequal shares and accumulation at a third of its cost."""


class Net(nn.Module):
    """Residual blocks with BatchNorm and ReLU in place. Parameters whose names begin with `freeze` are not trained."""

    def __init__(self, freeze: str = "", width: int = 4) -> None:
        super().__init__()
        self.stem = nn.Conv2d(1, width, 3, padding=1)
        self.blocks = nn.Sequential(*(Block(width) for _ in range(3)))
        self.head = nn.Linear(width, 3)
        for name, p in self.named_parameters():
            p.requires_grad_(not (freeze and name.startswith(freeze)))

    def forward(self, x: Tensor) -> Tensor:
        return self.head(self.blocks(self.stem(x)).mean((2, 3)))


class Block(nn.Module):
    def __init__(self, width: int = 4) -> None:
        super().__init__()
        # A bias before a norm has a gradient of zero, which is rounding noise that Adam makes large.
        self.conv = nn.Conv2d(width, width, 3, padding=1, bias=False)
        self.norm = nn.BatchNorm2d(width)
        self.relu = nn.ReLU(inplace=True)

    def forward(self, x: Tensor) -> Tensor:
        return self.relu(self.norm(self.conv(x)) + x)


class Perceptron(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        sizes = [25, 16, 12, 8]
        self.flat = nn.Flatten()
        self.hidden = nn.Sequential(*(Dense(a, b) for a, b in itertools.pairwise(sizes)))
        self.head = nn.Linear(8, 3)

    def forward(self, x: Tensor) -> Tensor:
        return self.head(self.hidden(self.flat(x)))


class Deep(nn.Module):
    """Six equal layers, so that each of up to five stages has parameters."""

    def __init__(self) -> None:
        super().__init__()
        self.stem = nn.Linear(25, 8)
        self.head = nn.Linear(8, 3)
        self.hidden = nn.Sequential(*(Dense(8, 8) for _ in range(6)))

    def forward(self, x: Tensor) -> Tensor:
        return self.head(self.hidden(self.stem(x.flatten(1))))


class Gated(nn.Module):
    """Wide maps, two of which read the same; what one of them makes is a view, and is written in place."""

    def __init__(self) -> None:
        super().__init__()
        self.stem = nn.Linear(25, 64)
        self.blocks = nn.Sequential(Gate(), Gate())
        self.head = nn.Linear(64, 3)

    def forward(self, x: Tensor) -> Tensor:
        return self.head(self.blocks(self.stem(x.flatten(2))).sum(1))


class Gate(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.gate = nn.Linear(64, 64)
        self.up = nn.Linear(64, 64, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        return x + self.gate(x).relu_() * self.up(x)


class Noting(Perceptron):
    """Keeps phases that nobody trains, a filter that torch conjugates lazily, a history that grows by an entry a pass,
    and codes that are set from the first batch."""

    def __init__(self) -> None:
        super().__init__()
        self.phases = nn.Parameter(torch.polar(torch.ones(3), torch.arange(3.0)), requires_grad=False)
        self.register_buffer("taps", self.phases.detach().clone().conj())
        self.history: Tensor
        self.register_buffer("history", torch.zeros(0))
        self.register_buffer("codes", torch.zeros(25))

    def forward(self, x: Tensor) -> Tensor:
        y = super().forward(x)
        if self.training and x.device.type != "meta":
            self.history = torch.cat([self.history, y.detach().abs().max()[None]])
            if not self.codes.any():
                self.codes.copy_(x[0].flatten())
        return y * (self.phases * self.taps).abs()


class Dense(nn.Module):
    def __init__(self, a: int, b: int) -> None:
        super().__init__()
        self.map = nn.Linear(a, b)
        self.norm = nn.LayerNorm(b)

    def forward(self, x: Tensor) -> Tensor:
        return torch.tanh(self.norm(self.map(x)))


class Towers(nn.Module):
    """Branches that need not be computed one after the other; `first` is read by all of them and by the end."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Linear(25, 8)
        self.left = nn.ModuleList(Dense(8, 8) for _ in range(2))
        self.right = nn.ModuleList(Dense(8, 8) for _ in range(2))
        self.head = nn.Linear(8, 3)

    def forward(self, x: Tensor) -> Tensor:
        x = self.first(x.flatten(1))
        a = x
        b = x
        for left, right in zip(self.left, self.right, strict=True):
            a = left(a)
            b = right(b)
        return self.head(a * b + x)


class Choosy(nn.Module):
    """What `torch.export` cannot capture: blocks that branch on values, one of them used twice."""

    def __init__(self) -> None:
        super().__init__()
        self.stem = nn.Conv2d(1, 4, 3, padding=1)
        self.pool = Pool()
        self.head = nn.Linear(4, 3)
        self.blocks = nn.Sequential(*(Branching() for _ in range(3)))
        self.blocks[2].conv = self.blocks[0].conv

    def forward(self, x: Tensor) -> Tensor:
        return self.head(self.pool(self.blocks(self.stem(x))))


class Branching(Block):
    def forward(self, x: Tensor) -> Tensor:
        if float(x.detach().mean()) > 0.1:
            return super().forward(x)
        return super().forward(x.tanh()) * 2


class Pool(nn.Module):
    def forward(self, x: Tensor) -> Tensor:
        return x.mean((2, 3))


class Speller(nn.Module):
    """The same for text: a head that is tied to the embedding, and dropout."""

    def __init__(self, vocab: int, dropout: float = 0.0) -> None:
        super().__init__()
        self.embed = nn.Embedding(vocab, 16)
        self.norm = nn.LayerNorm(16)
        self.head = nn.Linear(16, vocab, bias=False)
        self.blocks = nn.ModuleList(Doubting(dropout) for _ in range(2))
        self.head.weight = self.embed.weight

    def forward(self, ids: Tensor) -> Tensor:
        x = self.embed(ids)
        for block in self.blocks:
            x = block(x)
        return self.head(self.norm(x))


class Doubting(nn.Module):
    def __init__(self, dropout: float) -> None:
        super().__init__()
        self.attend = nn.MultiheadAttention(16, 2, batch_first=True)
        self.feed = nn.Linear(16, 16)
        self.drop = nn.Dropout(dropout)

    def forward(self, x: Tensor) -> Tensor:
        x = x + self.drop(self.attend(x, x, x, need_weights=False)[0])
        for _ in range(1 + int(float(x.detach().abs().max()) > 2.5)):
            x = x + self.drop(torch.relu(self.feed(x)))
        return x


class Bigram(nn.Module):
    """Predicts each token from the one before, for tests that are not about the model.

    It has the layers of a GPT and about its parameters and FLOPs, but a fifth of the operators, which take the time.
    """

    def __init__(self, vocab: int, layers: int = 1, width: int = 16, dropout: float = 0.0, tied: bool = True) -> None:
        super().__init__()
        self.embed = nn.Embedding(vocab, width)
        self.dropout = nn.Dropout(dropout)
        self.blocks = nn.ModuleList(Feed(width) for _ in range(layers))
        self.norm = nn.LayerNorm(width, bias=False)
        self.head = None if tied else nn.Linear(width, vocab, bias=False)
        for parameter in self.parameters():
            if parameter.ndim == 2:
                nn.init.normal_(parameter, std=0.02)

    def forward(self, ids: Tensor) -> Tensor:
        x = self.dropout(self.embed(ids))
        for block in self.blocks:
            x = block(x)
        output = self.embed if self.head is None else self.head
        return nn.functional.linear(self.norm(x), output.weight)


class Feed(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.up = nn.Linear(width, 7 * width, bias=False)
        self.down = nn.Linear(7 * width, width, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        return x + self.down(self.up(x).relu())


class Images:
    """Sample k is noise that depends on k alone."""

    def __init__(self, count: int) -> None:
        self.count = count

    def __len__(self) -> int:
        return self.count

    def batch(self, samples: Sequence[int]) -> tuple[Tensor, Tensor]:
        one = [torch.randn(1, 5, 5, generator=torch.Generator().manual_seed(k)) for k in samples]
        return torch.stack(one), torch.tensor([k % 3 for k in samples])


class Made(Corpus):
    def __init__(self) -> None:
        self.train = Images(64)
        self.held_out = Images(8)
        self.tokens_per_sample = 1
        self.vocab = None

    def digest(self) -> str:
        return "made"
