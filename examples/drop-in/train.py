"""A custom training loop on scikit-learn's digits, made decentralised by one wrapper.

    torchrun --nproc-per-node 2 examples/drop-in/train.py
    torchrun --nproc-per-node 2 examples/drop-in/train.py --mixing all-reduce
    torchrun --nproc-per-node 2 examples/drop-in/train.py --checkpoint digits.pt --epochs 4
    torchrun --nproc-per-node 3 examples/drop-in/train.py --checkpoint digits.pt --epochs 8 --resume

``python examples/drop-in/train.py`` trains alone. The three lines that a plain loop does not have are marked.
"""

from __future__ import annotations

import argparse
import os

import torch
from sklearn.datasets import load_digits
from torch import Tensor, nn

import shoal  # 1


def digits(rank: int, size: int) -> tuple[tuple[Tensor, Tensor], tuple[Tensor, Tensor]]:
    """This rank's share of the training images, and all held-out ones: pixels [N, 64], labels [N]."""
    pixels, targets = load_digits(return_X_y=True)
    images, labels = torch.as_tensor(pixels, dtype=torch.float32) / 16, torch.as_tensor(targets)
    order = torch.randperm(len(images), generator=torch.Generator().manual_seed(0))
    held_out, mine = order[:360], order[360:][rank::size]
    return (images[mine], labels[mine]), (images[held_out], labels[held_out])


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--mixing", default="gossip")
    parser.add_argument("--epochs", type=int, default=8)
    parser.add_argument("--checkpoint", help="for the mean model; each process adds a file with its rank")
    parser.add_argument("--resume", action="store_true")
    asked = parser.parse_args()
    rank, size = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))
    own = f"{asked.checkpoint}.{rank}"

    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(64, 64), nn.BatchNorm1d(64), nn.ReLU(), nn.Linear(64, 10))
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3, weight_decay=0.01)
    (images, labels), (held_images, held_labels) = digits(rank, size)
    steps = 1437 // size // 32  # the same on every rank
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, asked.epochs)
    ddp = shoal.DecentralizedDataParallel(model, optimizer, mixing=asked.mixing)  # 2

    first = 0
    if asked.resume:
        saved = torch.load(asked.checkpoint, weights_only=True)
        if saved["training"]["peers"] == list(ddp.peers):  # same world size: each rank resumes its own state
            saved = torch.load(own, weights_only=True)
        ddp.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
        schedule.load_state_dict(saved["schedule"])
        ddp.load_training_state(saved["training"])
        first = saved["epoch"]
    for epoch in range(first, asked.epochs):
        ddp.train()
        order = torch.randperm(len(images), generator=torch.Generator().manual_seed(1000 * epoch + rank))
        for at in order[: steps * 32].split(32):
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(ddp(images[at]), labels[at])
            loss.backward()
            nn.utils.clip_grad_norm_(ddp.parameters(), 1.0)
            optimizer.step()
        schedule.step()
        mean = ddp.mean_model()
        if asked.checkpoint:
            parts = {"optimizer": optimizer.state_dict(), "schedule": schedule.state_dict(), "epoch": epoch + 1}
            parts["training"] = ddp.training_state()
            torch.save({**parts, "model": ddp.state_dict()}, own)
            if os.environ.get("LOCAL_RANK", "0") == "0":  # on every machine, which may share a disk
                torch.save({**parts, "model": mean.state_dict()}, f"{own}.new")
                os.replace(f"{own}.new", asked.checkpoint)
        with torch.no_grad():
            right = (mean(held_images).argmax(1) == held_labels).float().mean()
        if rank == 0:
            print(f"epoch {epoch + 1}: {100 * float(right):.1f} % of the held-out digits right (mean model)")
    ddp.close()  # 3


if __name__ == "__main__":
    main()
