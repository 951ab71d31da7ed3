"""Muon equals torch's Muon for hidden matrices and torch's AdamW for the rest, for any bucket layout."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor, nn

from shoal import optim
from shoal.core.state import make_blocks
from shoal.core.state.layout import plan_blocks
from shoal.core.state.matrices import describe, divide
from shoal.core.world import Owners
from shoal.devices import kernels
from shoal.devices.torch_private import DispatchMode
from shoal.models.gpt import GPT
from shoal.models.hugging_face import causal
from shoal.optim import muon
from shoal.optim.muon import orthogonal

LR, DECAY = 0.01, 0.1


class Net(nn.Module):
    """An embedding, a layer tied to it, tall and wide hidden matrices, vectors and an output layer."""

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(11, 6)
        self.up, self.down = nn.Linear(6, 20), nn.Linear(20, 6)
        self.same = nn.Linear(6, 6, bias=False)
        self.head = nn.Linear(6, 11, bias=False)
        self.unused = nn.Linear(6, 5, bias=False)

    def forward(self, ids: Tensor) -> Tensor:
        x = self.embed(ids)
        x = x + self.down(torch.relu(self.up(x)))
        return self.head(self.same(x)) + x @ self.embed.weight.T


HIDDEN = {"up.weight", "down.weight", "same.weight", "unused.weight"}


def test_which_are_hidden() -> None:
    assert divide(Net()).hidden == HIDDEN


def test_a_stage_knows_the_vocabulary_of_a_table_that_it_does_not_hold() -> None:
    last = Net()
    last.embed._parameters["weight"] = last.up._parameters["weight"] = None
    assert divide(last).hidden == HIDDEN - {"up.weight"}


def block_matrices(model: nn.Module, blocks: str) -> set[str]:
    return {name for name, p in model.named_parameters() if name.startswith(blocks) and p.ndim == 2}


def test_a_hidden_matrix_may_be_as_wide_as_the_vocabulary() -> None:
    model = GPT(256, 16, 2, 64, 2, tied=False)
    division = divide(model)
    assert division.hidden == block_matrices(model, "blocks.")
    assert division.head == {"head.weight"}


def test_gpt2_has_hidden_matrices_even_if_its_width_equals_its_positions() -> None:
    model = causal("gpt2", vocab=48, sequence=16, n_layer=2, n_embd=16, n_head=2)
    division = divide(model)
    assert division.hidden == block_matrices(model, "transformer.h.")
    assert division.outer_roles == {"transformer.wte.weight": "head", "transformer.wpe.weight": "embedding"}
    assert describe(model).startswith("Muon trains 8 hidden matrices with 6.14k parameters, and AdamW")
    assert describe(nn.Linear(4, 2)).startswith("the model has no hidden matrices")


def test_without_a_vocabulary_the_last_layer_is_the_head() -> None:
    division = divide(nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 8), nn.ReLU(), nn.Linear(8, 3)))
    assert division.hidden == {"0.weight", "2.weight"}
    assert division.head == {"4.weight"}


def torchs(model: Net, embedding_factor: float, head_factor: float) -> list[torch.optim.Optimizer]:
    matrices = [p for name, p in model.named_parameters() if name in HIDDEN]
    vectors = [p for p in model.parameters() if p.ndim == 1]
    return [
        torch.optim.Muon(matrices, lr=LR, weight_decay=DECAY, adjust_lr_fn="match_rms_adamw"),
        torch.optim.AdamW([model.embed.weight], lr=embedding_factor * LR, weight_decay=DECAY / embedding_factor),
        torch.optim.AdamW([model.head.weight], lr=head_factor * LR, weight_decay=DECAY / head_factor),
        torch.optim.AdamW(vectors, lr=LR, weight_decay=0.0),
    ]


def loss(model: nn.Module, t: int) -> Tensor:
    ids = torch.randint(0, 11, (8, 5), generator=torch.Generator().manual_seed(t))
    return nn.functional.cross_entropy(model(ids).flatten(0, 1), ids.roll(1, 1).flatten())


@pytest.mark.parametrize(
    "options", [{}, {"embedding_factor": 32.0, "head_factor": 2.0}], ids=["one rate", "three rates"]
)
@pytest.mark.parametrize("bucket", [1, 400, 100_000])
def test_it_is_torchs_whatever_the_blocks(
    bucket: int, options: dict[str, float], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(muon, "fastest_dtype", lambda device: torch.bfloat16)
    torch.manual_seed(0)
    mine, theirs = Net().double(), Net().double()  # or rounding would tip bfloat16 over
    theirs.load_state_dict(mine.state_dict())
    names = [name for name, _ in mine.named_parameters()]
    specs = plan_blocks(mine, names[::-1], bucket_bytes=bucket, decay_of=lambda name, p: p.ndim > 1)
    blocks = make_blocks(
        mine,
        specs,
        Owners(0, ("a",)),
        lambda flat, decay: optim.build("muon", [flat], lr=LR, weight_decay=DECAY if decay else 0.0, options=options),
    )
    optimizers = torchs(theirs, options.get("embedding_factor", 1), options.get("head_factor", 1))
    for t in range(8):
        loss(mine, t).backward()
        for block in blocks:
            block.seal(1.0)
            block.step()
        loss(theirs, t).backward()
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
    for (name, p), q in zip(mine.named_parameters(), theirs.parameters(), strict=True):
        torch.testing.assert_close(p, q, rtol=0, atol=1e-12, msg=name)


@pytest.mark.parametrize("shape", [(5, 5), (4, 30), (30, 4), (1, 7)])
def test_singular_values_come_near_one(shape: tuple[int, int]) -> None:
    matrix = torch.randn(shape, generator=torch.Generator().manual_seed(1))
    values = torch.linalg.svdvals(orthogonal(matrix))
    assert values.max() < 1.3 and values.min() > 0.3


@pytest.mark.parametrize("scale", [1e-6, 1.0, 1e6])
@pytest.mark.parametrize(("has_float16", "dtype"), [(True, torch.float16), (False, torch.float32)])
def test_a_device_without_bfloat16_iterates_in_a_type_that_it_has(
    has_float16: bool, dtype: torch.dtype, scale: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Products(DispatchMode):
        def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
            if func.overloadpacket.__name__ in ("mm", "addmm"):
                dtypes.add(args[0].dtype)
            return func(*args, **(kwargs or {}))

    dtypes = set[torch.dtype]()
    matrix = torch.randn(24, 40, generator=torch.Generator().manual_seed(1))
    monkeypatch.setattr(kernels, "precision_on", lambda device, precision: "float32")
    expected = orthogonal(matrix)
    monkeypatch.setattr(kernels, "prefers_float16", lambda device: has_float16)
    with Products():
        actual = orthogonal(scale * matrix)
    assert dtypes == {dtype}
    assert (actual - expected).norm() < 0.01 * expected.norm()


@pytest.mark.parametrize("options", [{"momentum": 1.0}, {"steps": 3}])
def test_what_it_refuses(options: dict[str, Any]) -> None:
    with pytest.raises(Exception, match="optimizer"):
        optim.build("muon", [nn.Parameter(torch.zeros(4))], lr=LR, weight_decay=0.0, options=options)


def test_torchs_own_names_it() -> None:
    with pytest.raises(Exception, match="write 'muon'"):
        optim.build("torch.optim:Muon", [nn.Parameter(torch.zeros(4))], lr=LR, weight_decay=0.0, options={})
