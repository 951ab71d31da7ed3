"""Uses the libraries once, so that forked processes find their lazy imports done and their caches filled.

It leaves no thread, since none would survive a fork, and reads nothing from the environment that a test may change.
"""

import tempfile
import threading
from pathlib import Path

import torch
from tqdm import tqdm

import miniatures
from shoal.core.graph.choice import graph_of
from shoal.models import hugging_face
from shoal.models.adapters import lora
from shoal.models.gpt import GPT
from shoal.models.losses import next_token
from shoal.tensors import placeholders


def train(model, prefer):
    graph_of(model, next_token, miniatures.BATCH, prefer=prefer)
    next_token(model, miniatures.BATCH)[0].backward()
    torch.optim.AdamW(model.parameters()).step()


def pretrained_with_adapter(folder):
    with hugging_face.without_progress_bars():
        miniatures.miniature("llama").save_pretrained(folder)
    base = hugging_face.pretrained(folder, skeleton=True)
    model = lora.adapt(base, rank=4, alpha=8.0, dropout=0.0, targets=None, freeze_a=False)
    placeholders.materialize(model)
    return model


def run():
    tqdm.monitor_interval = 0
    tqdm.set_lock(threading.RLock())  # its own would be shared by all forked processes, of which tests kill some
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    with torch.random.fork_rng(devices=[]), tempfile.TemporaryDirectory() as folder:
        train(GPT(vocab=miniatures.VOCAB, sequence=12, width=8, layers=1, heads=1), "operators")
        train(pretrained_with_adapter(Path(folder)), "modules")
    torch.set_num_threads(threads)
    tempfile.tempdir = None
