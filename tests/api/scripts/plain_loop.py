"""A plain training loop. The variables that tests set are in capitals; with ``PLAIN`` it lacks Shoal's lines."""

import itertools
import json
import os
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader, TensorDataset

STEPS = int(os.environ.get("STEPS", "20"))

torch.set_num_threads(1)
torch.manual_seed(0)
inputs = torch.randn(100, 8)
data = TensorDataset(inputs, (inputs[:, 0] * inputs[:, 1] > 0).long())
model = torch.nn.Sequential(torch.nn.Linear(8, 64), torch.nn.Dropout(0.1), torch.nn.ReLU(), torch.nn.Linear(64, 2))
optimizer = torch.optim.AdamW(model.parameters(), lr=float(os.environ.get("RATE", "0.01")))
scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.1, STEPS)
loader = DataLoader(data, batch_size=16, shuffle=True)
first = 0
if Path("checkpoint.pt").exists():
    first, *states = torch.load("checkpoint.pt")
    for owner, state in zip((model, optimizer, scheduler), states, strict=True):
        owner.load_state_dict(state)


def train(step, batch):
    features, labels = batch
    loss = torch.nn.functional.cross_entropy(model(features), labels)
    loss.backward()
    optimizer.step()
    scheduler.step()
    optimizer.zero_grad()
    print(json.dumps({"step": step, "rows": len(labels), "loss": loss.item()}), flush=True)
    time.sleep(len(labels) * float(Path(os.environ["ROW_S"]).read_text()) if "ROW_S" in os.environ else 0)
    if step % 10 == 9 and "SAVES" in os.environ:
        torch.save([step + 1, model.state_dict(), optimizer.state_dict(), scheduler.state_dict()], "checkpoint.pt")
    while Path("hang").exists():
        time.sleep(0.1)
    if Path("raise").exists():
        raise RuntimeError("the script has failed")


if "PLAIN" in os.environ:
    batches = itertools.chain.from_iterable(itertools.repeat(loader))
    for step, batch in zip(range(STEPS), batches, strict=False):
        train(step, batch)
else:
    import shoal

    with shoal.share(model, optimizer, steps=STEPS, scheduler=scheduler, first_step=first) as run:
        for batch in run.batches(loader):
            train(run.step, batch)
            if Path("stop").exists():
                break
torch.save(model.state_dict(), "model.pt")
