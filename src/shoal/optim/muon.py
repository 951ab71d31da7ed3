"""Muon: orthogonalised momentum for hidden matrices, AdamW for all other parameters.

    m <- mu m + (1 - mu) g;   u = (1 - mu) g + mu m
    W <- (1 - lr decay) W - lr 0.2 sqrt(max(rows, columns)) orthogonal(u)

``orthogonal`` brings all singular values near 1 with five Newton-Schulz iterations: in bfloat16, or else in the fastest
type that the device has. The scaling gives steps about the size of AdamW's, so a learning rate and weight decay tuned
for AdamW carry over.

Hidden matrices are the weights of linear and convolutional layers, except depthwise convolutions over a sequence and
the head, which is the output layer after the model's repeated blocks. A run says what it has found. Embeddings and the
head may have their own learning rates; their weight decay follows the job's rate.

Muon keeps one vector for a hidden matrix, and two for any other parameter. Each step costs 10·r²·(2R + r) FLOPs per
r × R matrix, r ≤ R, on every worker. Use it with an algorithm that averages gradients or parameters, such as
`all-reduce`, `gossip`, `local-sgd` or `diloco`.

Sources: Jordan et al., "Muon: An optimizer for hidden layers in neural networks", 2024; "Muon is Scalable for LLM
Training", 2025 (the update scale).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from pydantic import Field
from torch import Tensor, nn, optim

from shoal.devices.kernels import fastest_dtype
from shoal.optim._common import Decay, Epsilon, OptimOptions, strategy_of

ITERATION = 3.4445, -4.7750, 2.0315
ITERATIONS = 5
LIKE_ADAMW = 0.2
"""Approximate root mean square of an AdamW update."""
TINY = 1e-7


class Options(OptimOptions):
    """Options of Muon.

    Args:
        betas: decay rates of the moments of parameters updated by AdamW.
        eps: added to the square root of AdamW's second moment.
    """

    momentum: Decay = Field(0.95, description="Momentum of hidden matrices.")
    betas: tuple[Decay, Decay] = (0.9, 0.999)
    eps: Epsilon = 1e-8
    embedding_factor: float = Field(1.0, gt=0, description="Learning rate of embeddings, as a multiple of `lr`.")
    head_factor: float = Field(1.0, gt=0, description="The same for the head, also if it is tied to an embedding.")

    @property
    def vectors(self) -> int:
        return 2


class Muon(optim.Optimizer):
    """Muon for the vectors that `lay_out` declares to be matrices, and AdamW for all others."""

    def __init__(
        self,
        params: Sequence[nn.Parameter],
        lr: float,
        weight_decay: float,
        momentum: float,
        betas: tuple[float, float],
        eps: float,
        embedding_factor: float = 1.0,
        head_factor: float = 1.0,
    ) -> None:
        defaults = {"lr": lr, "weight_decay": weight_decay, "momentum": momentum, "betas": betas, "eps": eps}
        super().__init__(params, defaults | {"embedding_factor": embedding_factor, "head_factor": head_factor})
        self._matrices: dict[Tensor, tuple[tuple[int, int], torch.dtype]] = {}
        self._roles: dict[Tensor, list[tuple[int, int, str]]] = {}
        self._device: torch.device | None = None

    def compute_on(self, device: torch.device) -> None:
        """Orthogonalise on `device`. For parameters that a GPU has offloaded, the CPU could take many minutes."""
        self._device = device

    def lay_out(self, parameter: Tensor, shape: tuple[int, int], momentum_dtype: torch.dtype) -> None:
        """Declare the vector `parameter` to be a hidden matrix with these rows and columns."""
        self._matrices[parameter] = shape, momentum_dtype

    def assign_roles(self, parameter: Tensor, spans: Sequence[tuple[int, int, str]]) -> None:
        """Declare the embeddings and heads in `parameter`, as (start, size, role)."""
        self._roles[parameter] = list(spans)

    def state_dtypes(self, parameter: Tensor) -> dict[str, torch.dtype]:
        """The names and dtypes of the vectors that it keeps for `parameter`."""
        if parameter in self._matrices:
            return {"exp_avg": self._matrices[parameter][1]}
        return dict.fromkeys(("exp_avg", "exp_avg_sq"), parameter.dtype)

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> None:  # type: ignore[override]
        for group in self.param_groups:
            for p in group["params"]:
                if p.grad is not None:
                    self._update(p, p.grad, group)

    def _update(self, p: Tensor, g: Tensor, group: dict[str, Any]) -> None:
        state = self.state[p]
        if not state:
            state["step"] = torch.tensor(0.0)
            state |= {name: torch.zeros_like(p, dtype=dtype) for name, dtype in self.state_dtypes(p).items()}
        state["step"] += 1
        p.mul_(1 - group["lr"] * group["weight_decay"])
        if p in self._matrices:
            self._update_matrix(p, g, state["exp_avg"], group)
            return
        spans = [(start, start + size, group[f"{role}_factor"]) for start, size, role in self._roles.get(p, ())]
        for where, factor in _pieces(p.numel(), [span for span in spans if span[2] != 1]):
            _adamw(p[where], g[where], state, where, group, factor)

    def _update_matrix(self, p: Tensor, g: Tensor, stored: Tensor, group: dict[str, Any]) -> None:
        shape, _ = self._matrices[p]
        mean = stored.to(g.dtype).lerp_(g, 1 - group["momentum"])
        if mean is not stored:
            stored.copy_(mean)
        ahead = g.lerp(mean, group["momentum"]).view(shape)
        length = group["lr"] * LIKE_ADAMW * max(shape) ** 0.5
        p.view(shape).add_(orthogonal(ahead.to(self._device)).to(p.device), alpha=-length)


def _pieces(numel: int, scaled: Sequence[tuple[int, int, float]]) -> Iterator[tuple[slice, float]]:
    """The elements of a vector, in slices with one factor of the learning rate each."""
    start = 0
    for first, last, factor in scaled:
        if start < first:
            yield slice(start, first), 1.0
        yield slice(first, last), factor
        start = last
    if start < numel:
        yield slice(start, numel), 1.0


def _adamw(p: Tensor, g: Tensor, state: dict[str, Any], where: slice, group: dict[str, Any], factor: float) -> None:
    beta1, beta2 = group["betas"]
    steps = float(state["step"])
    mean, square = state["exp_avg"][where], state["exp_avg_sq"][where]
    mean.lerp_(g, 1 - beta1)
    square.mul_(beta2).addcmul_(g, g, value=1 - beta2)
    root = (square / (1 - beta2**steps)).sqrt_().add_(group["eps"])
    p.addcdiv_(mean, root, value=-factor * group["lr"] / (1 - beta1**steps))


def orthogonal(matrix: Tensor) -> Tensor:
    """A matrix with the singular vectors of `matrix`, and singular values between about 0.7 and 1.2."""
    a, b, c = ITERATION
    dtype = fastest_dtype(matrix.device)
    x = matrix if dtype == torch.float16 else matrix.to(dtype)  # float16 lacks the range, until it is normalised
    if tall := x.shape[0] > x.shape[1]:
        x = x.T
    x = (x / x.norm().clamp(min=TINY)).to(dtype)
    for _ in range(ITERATIONS):
        square = x @ x.T
        x = torch.addmm(x, torch.addmm(square, square, square, beta=b, alpha=c), x, beta=a)
    return (x.T if tall else x).to(matrix.dtype)


def matrix_flops(rows: int, columns: int) -> float:
    """The FLOPs of the step of one hidden matrix, which plans count."""
    short, long = sorted((rows, columns))
    return 2.0 * ITERATIONS * short**2 * (2 * long + short)


strategy = strategy_of(Muon)
matrices = True
"""Marks the optimizer as working on whole matrices rather than elementwise."""
