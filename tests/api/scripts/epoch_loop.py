"""A loop over epochs, with running statistics, a learned scale outside the model, and a worker for its loader."""

import json
import os
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import shoal

torch.set_num_threads(1)
torch.manual_seed(0)
inputs = torch.randn(400, 8)
data = TensorDataset(inputs, (inputs[:, 0] * inputs[:, 1] > 0).long())
norm = nn.Sequential(nn.Unflatten(1, (2, 32)), nn.InstanceNorm1d(2, track_running_stats=True), nn.Flatten())
model = nn.Sequential(nn.Linear(8, 64), norm, nn.ReLU(), nn.Linear(64, 2))
scale = nn.Parameter(torch.ones(()))
optimizer = torch.optim.AdamW([*model.parameters(), scale], lr=0.01)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.9)
workers = {"num_workers": 1, "persistent_workers": True, "multiprocessing_context": "fork"}  # it has no main guard
loader = DataLoader(data, batch_size=16, shuffle=True, **workers)

loader = shoal.share(model, optimizer, loader, epochs=12, scheduler=scheduler)
for _ in range(12):
    for features, labels in loader:
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(scale * model(features), labels)
        report = {"step": loader.step, "loss": loss.item(), "rate": optimizer.param_groups[0]["lr"]}
        print(json.dumps(report), flush=True)
        loss.backward()
        optimizer.step()
        time.sleep(len(labels) * float(Path(os.environ["ROW_S"]).read_text()))
    scheduler.step()
torch.save({**model.state_dict(), "scale": scale.detach()}, "model.pt")
