"""A Lightning module on scikit-learn's digits, made decentralised by two lines.

    torchrun --nproc-per-node 2 examples/drop-in/lightning_module.py
    torchrun --nproc-per-node 2 examples/drop-in/lightning_module.py --mixing all-reduce

Needs the extra ``lightning``. The two lines that a plain script does not have are marked.
"""

from __future__ import annotations

import argparse
from typing import Any

import torch
from lightning.pytorch import LightningModule, Trainer
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from shoal.integrations.lightning import ShoalStrategy  # 1


class Digits(LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.net = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))

    def training_step(self, batch: Any, _: int) -> Tensor:
        images, labels = batch
        return nn.functional.cross_entropy(self.net(images), labels)

    def validation_step(self, batch: Any, _: int) -> None:
        images, labels = batch
        self.log("right", (self.net(images).argmax(1) == labels).float().mean(), sync_dist=True)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), lr=3e-3)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--mixing", default="gossip")
    parser.add_argument("--epochs", type=int, default=8)
    parser.add_argument("--processes", type=int, default=2)
    asked = parser.parse_args()
    pixels, targets = load_digits(return_X_y=True)
    data = TensorDataset(torch.as_tensor(pixels, dtype=torch.float32) / 16, torch.as_tensor(targets))
    train, held_out = torch.utils.data.random_split(data, [1437, 360], torch.Generator().manual_seed(0))
    torch.manual_seed(0)
    module = Digits()
    strategy = ShoalStrategy(mixing=asked.mixing)  # 2
    trainer = Trainer(
        strategy=strategy, accelerator="cpu", devices=asked.processes, max_epochs=asked.epochs, logger=False,
        enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False, num_sanity_val_steps=0,
    )  # fmt: skip
    trainer.fit(module, DataLoader(train, 32, shuffle=True), DataLoader(held_out, 90))
    if trainer.is_global_zero:
        print(f"{100 * float(trainer.callback_metrics['right']):.1f} % of the held-out digits right (mean model)")


if __name__ == "__main__":
    main()
