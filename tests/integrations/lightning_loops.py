"""The per-process loops of `test_lightning`: a small module under Lightning's Trainer."""

from __future__ import annotations

import logging
import os
import warnings
from pathlib import Path
from typing import Any

import torch
from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins import MixedPrecision
from torch import Tensor, distributed, nn
from torch.utils.data import DataLoader

from shoal.integrations.lightning import ShoalStrategy
from shoal.topology import matrix
from shoal.utils import registry
from wrapper.loops import WAITS
from wrapper.user_loops import net

logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
logging.getLogger("lightning.fabric").setLevel(logging.ERROR)
STEPS, EPOCHS, PARTS, NORM = 8, 2, 2, 0.1
Values = dict[str, Tensor]
MIXED = {
    "bf16": lambda: MixedPrecision("bf16-mixed", "cpu"),
    "fp16": lambda: MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu", growth_interval=2)),
}


class Module(LightningModule):
    """`manual` has two optimizers that it steps itself, the second every other time."""

    def __init__(self, manual: bool) -> None:
        super().__init__()
        self.automatic_optimization = not manual
        torch.manual_seed(3)
        self.first, self.second = net(6, 9), net(9, 1)
        self.seen: list[tuple[Tensor, Tensor]] = []
        self.evaluated: list[Values] = []

    def get_extra_state(self) -> dict[str, int]:
        """What a state dict may hold beside tensors."""
        return {"seen": len(self.seen)}

    def set_extra_state(self, state: dict[str, int]) -> None:
        """It is only to be looked at."""

    def loss(self, x: Tensor, y: Tensor) -> Tensor:
        return nn.functional.mse_loss(self.second(self.first(x).tanh()), y)

    def training_step(self, batch: Any, _: int) -> Tensor | None:
        x, y = batch
        self.seen.append((x.clone(), y.clone()))
        if self.automatic_optimization:
            return self.loss(x, y)
        one, two = self.optimizers()  # type: ignore[misc]  # there are two
        self.manual_backward(self.loss(x, y))
        one.step()
        one.zero_grad()
        if len(self.seen) % 2 == 0:
            two.step()
            two.zero_grad()
        return None

    def validation_step(self, batch: Any, _: int) -> None:
        self.evaluated.append(values(self))

    def configure_optimizers(self) -> Any:
        if not self.automatic_optimization:
            return optimizers(self)
        optimizer = torch.optim.AdamW(self.parameters(), lr=1e-2)
        return {
            "optimizer": optimizer,
            "lr_scheduler": {"scheduler": torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 8), "interval": "step"},
        }


def optimizers(module: Any) -> list[torch.optim.Optimizer]:
    return [
        torch.optim.SGD(module.first.parameters(), lr=0.1, momentum=0.9),
        torch.optim.Adam(module.second.parameters(), lr=1e-2),
    ]


class Tracked(Callback):
    def __init__(self, every: int) -> None:
        self.after: list[Values] = []
        self._every = every

    def on_train_batch_end(self, trainer: Any, pl_module: Any, outputs: Any, batch: Any, batch_idx: int) -> None:
        if (batch_idx + 1) % self._every == 0:
            self.after.append(values(pl_module))


def values(model: nn.Module) -> Values:
    return {name: p.detach().clone() for name, p in model.named_parameters()}


def data(count: int, seed: int, dtype: torch.dtype) -> list[tuple[Tensor, Tensor]]:
    x = torch.randn(count, 6, generator=torch.Generator().manual_seed(seed), dtype=torch.float64).to(dtype)
    return list(zip(x, x.sum(1, keepdim=True).sin(), strict=True))


def fitted(
    rank: int,
    n: int,
    folder: str,
    settings: dict[str, Any] | None,
    manual: bool = False,
    resume: str | None = None,
    precision: str | None = None,
) -> Any:
    """The local values after every step, the batches seen, the evaluated models, the final module and the last logs.

    Args:
        precision: of the passes, of a module in 32 bits: "bf16", or "fp16" with a GradScaler; None: all in 64.
    """
    warnings.filterwarnings("ignore", module="lightning")
    os.environ["TORCHELASTIC_RUN_ID"] = "test"  # which tells Lightning that torchrun is there
    module, parts = Module(manual), 1 if manual else PARTS
    dtype = torch.float64
    if precision is not None:
        module, dtype = module.float(), torch.float32
    tracked = Tracked(parts)
    more: dict[str, Any] = {} if manual else {"accumulate_grad_batches": PARTS, "gradient_clip_val": NORM}
    if precision is not None:
        more["plugins"] = MIXED[precision]()
    monitored = None if settings is None else "drift"  # so that the checkpoint holds its best value
    saving = ModelCheckpoint(folder, filename="{step}", every_n_epochs=1, save_top_k=-1, monitor=monitored)
    strategy: Any = "auto" if settings is None else ShoalStrategy(**settings, **WAITS)
    try:
        trainer = Trainer(
            accelerator="cpu",
            devices=n,
            strategy=strategy,
            max_epochs=EPOCHS,
            logger=False,
            callbacks=[tracked, saving],
            enable_progress_bar=False,
            enable_model_summary=False,
            val_check_interval=parts * 2,
            num_sanity_val_steps=1,
            use_distributed_sampler=n > 1,
            **more,
        )
        batches = STEPS // EPOCHS * parts
        train = DataLoader(data(2 * n * batches, 1, dtype), batch_size=2)  # type: ignore[arg-type]
        held_out = DataLoader(data(2 * n, 2, dtype), batch_size=2)  # type: ignore[arg-type]
        trainer.fit(module, train, held_out, ckpt_path=resume)
        logged = {name: float(value) for name, value in trainer.callback_metrics.items()}
        return tracked.after, module.seen, module.evaluated, values(module), logged
    finally:
        if distributed.is_initialized():
            distributed.destroy_process_group()


def reference(seen: list[list[tuple[Tensor, Tensor]]], topology: str | None, manual: bool) -> list[list[Values]]:
    """Every worker's values after every step, from what each has seen; without topology the mean gradient's."""
    n, parts = len(seen), 1 if manual else PARTS
    modules = [Module(manual) for _ in seen]
    made = [optimizers(m) if manual else [torch.optim.AdamW(m.parameters(), lr=1e-2)] for m in modules]
    schedules = [] if manual else [torch.optim.lr_scheduler.CosineAnnealingLR(o[0], 8) for o in made]
    shape = None if topology is None else registry.strategy("topology", topology)()
    peers, done, out = [f"rank-{k}" for k in range(n)], [0] * len(made[0]), []
    for t in range(STEPS):
        for module, mine in zip(modules, seen, strict=True):
            for x, y in mine[t * parts : (t + 1) * parts]:
                (module.loss(x, y) / parts).backward()
        for number in range(len(made[0])):
            if number == 1 and t % 2 == 0:
                continue
            held = [[p for g in each[number].param_groups for p in g["params"]] for each in made]
            for group in zip(*held, strict=True):
                if shape is None:
                    mean = torch.stack([p.grad for p in group]).mean(0)
                    for p in group:
                        p.grad = mean.clone()
                    continue
                w = torch.as_tensor(matrix(shape, peers, dict.fromkeys(peers, 0), done[number]))
                old = torch.stack([p.detach() for p in group])
                for i, p in enumerate(group):
                    with torch.no_grad():
                        p.copy_(torch.einsum("j,j...->...", w[i].to(old), old))
            for mine, each in zip(held, made, strict=True):
                if not manual:
                    nn.utils.clip_grad_norm_(mine, NORM)
                each[number].step()
                each[number].zero_grad()
            done[number] += 1
        for schedule in schedules:
            schedule.step()
        out.append([values(module) for module in modules])
    return out


def folder_of(path: Path, step: int) -> str:
    return str(path / f"step={step}.ckpt")
