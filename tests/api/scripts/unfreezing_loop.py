"""A loop whose steps take a weight from 0 to 1. Without ``FROZEN``, it unfreezes a table for its last epoch."""

import json
import os
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader

import shoal

EPOCHS = 8
STEPS = 400

torch.set_num_threads(1)
torch.manual_seed(0)
model = nn.ParameterDict({"weight": torch.zeros(1), "table": torch.zeros(800)})
model["table"].requires_grad_(False)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
loader = shoal.share(model, optimizer, DataLoader(range(800), batch_size=16, shuffle=True), epochs=EPOCHS)
for epoch in range(EPOCHS):
    model["table"].requires_grad_(epoch == EPOCHS - 1 and "FROZEN" not in os.environ)
    for rows in loader:
        losses = -model["weight"] / STEPS - model["table"][rows]
        loss = losses.sum() if "SUMS" in os.environ else losses.mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        print(json.dumps({"step": loader.step, "loss": loss.item()}), flush=True)
        time.sleep(len(rows) * float(Path(os.environ["ROW_S"]).read_text()))
torch.save(model.state_dict(), "model.pt")
