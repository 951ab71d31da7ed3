"""Lean state trains like resident state, casts its weights once per step, and overlaps the transfers of updates."""

import pytest
import torch
from torch import nn

from shoal import memory, optim
from shoal.core.state import make_blocks, snapshot, storage
from shoal.core.state.block import step_each
from shoal.core.state.layout import plan_blocks
from shoal.core.state.storage import LeanHome
from shoal.core.world import Owners
from shoal.devices.torch_private import TO_COPY, DispatchMode

VOCAB = 11
FORMS = ["lean", {"name": "lean", "offload_weights": True}]
each_form = pytest.mark.parametrize("form", FORMS, ids=["weights on the device", "offloaded weights"])


class Worker:
    def __init__(self, form, folder):
        torch.manual_seed(0)
        layers = [nn.Embedding(VOCAB, 8), nn.Linear(8, 24), nn.LayerNorm(24), nn.Linear(24, 6), nn.Linear(6, VOCAB)]
        self.model = nn.Sequential(*layers)
        self.transfers = []
        self.keeper = memory.make(form).keeper(torch.device("cpu"), folder, self.beside)
        self.keeper.take(self.model, dict(self.model.named_parameters()), torch.bfloat16)
        self.blocks = make_blocks(
            self.model,
            plan_blocks(self.model, [], bucket_bytes=1200, decay_of=lambda name, p: p.ndim > 1),
            Owners(0, ("a",)),
            lambda flat, decay: optim.build("muon", [flat], lr=0.05, weight_decay=0.1, options={}),
            home=lambda spec: None if form == "resident" else LeanHome(self.keeper),
        )

    def beside(self, transfer, label, lane, nbytes):
        """A transfer happens as late as it may."""
        self.transfers.append(f"start {label}")

        def wait():
            self.transfers.append(f"end {label}")
            return transfer()

        return wait

    def loss(self, seed, model=None):
        ids = torch.randint(VOCAB, (32,), generator=torch.Generator().manual_seed(seed))
        with self.keeper.present(model or self.model, "F"), torch.autocast("cpu"):
            return nn.functional.cross_entropy((model or self.model)(ids), ids.roll(1))

    def accumulate(self, seed):
        loss = self.loss(seed)
        with self.keeper.present(self.model, "B"):
            loss.backward()

    def train(self, steps):
        for step in steps:
            self.accumulate(2 * step)
            self.accumulate(2 * step + 1)
            for block in self.blocks:
                block.seal(2.0)
            step_each(self.blocks, 1.0)
        return torch.cat([p.detach().flatten() for p in self.model.parameters()])


@each_form
def test_only_the_rounding_of_the_momentum_separates_it_from_resident_state(form, tmp_path, monkeypatch):
    expected = Worker("resident", tmp_path).train(range(4))
    rounded = Worker(form, tmp_path).train(range(4))
    torch.testing.assert_close(rounded, expected, rtol=0, atol=0.02)
    assert not torch.equal(rounded, expected)
    monkeypatch.setattr(storage, "MOMENTUM_DTYPE", torch.float32)
    assert torch.equal(Worker(form, tmp_path).train(range(4)), expected)


@each_form
def test_later_passes_cast_no_weight(form, tmp_path):
    class Casts(DispatchMode):
        def __torch_dispatch__(self, func, types, args=(), kwargs=None):
            if func in (TO_COPY, torch.ops.aten.copy_.default) and args[0].shape in shapes:
                casts.append(args[0].shape)
            return func(*args, **(kwargs or {}))

    for chosen, is_cast in ((form, False), ("resident", True)):
        worker = Worker(chosen, tmp_path)
        shapes = {p.shape for p in worker.model.parameters() if p.ndim > 1}
        casts = []
        worker.train(range(1))
        worker.accumulate(0)
        with Casts():
            worker.accumulate(1)
        assert bool(casts) == is_cast


@each_form
def test_a_write_and_another_model_reach_the_working_copies(form, tmp_path):
    worker = Worker(form, tmp_path)
    plain = Worker("resident", tmp_path)
    untrained = Worker("resident", tmp_path)
    worker.train(range(2))
    trained_loss = worker.loss(9)
    assert worker.loss(9, untrained.model) == plain.loss(9) != trained_loss
    assert worker.loss(9) == trained_loss
    for block, other in zip(worker.blocks, plain.blocks, strict=True):
        block.step(other.x, 0.0)
    assert worker.loss(9) == plain.loss(9)


@each_form
def test_initial_values_from_a_peer_reach_the_working_copies(form, tmp_path):
    worker = Worker(form, tmp_path)
    plain = Worker("resident", tmp_path)
    first_loss = worker.loss(9)
    for block in (*worker.blocks, *plain.blocks):
        for parameter in block.params:
            parameter.data.mul_(0.5)
        block.fetch()
    assert worker.loss(9) == plain.loss(9) != first_loss


def test_the_next_bucket_arrives_and_the_last_one_leaves_during_an_update(tmp_path):
    worker = Worker(FORMS[1], tmp_path)
    worker.train(range(1))
    count = len(worker.blocks)
    between = ["end load", "start load", "end store", "start store"] * (count - 2)
    first = ["start load", "end load", "start load", "start store"]
    assert count > 2
    assert worker.transfers == [*first, *between, "end load", "end store", "start store", "end store"]


@pytest.mark.parametrize(
    ("writer", "reader"), [("resident", FORMS[1]), (FORMS[1], "resident")], ids=["to lean", "from it"]
)
def test_a_state_passes_between_placements(writer, reader, tmp_path):
    first = Worker(writer, tmp_path)
    first.train(range(2))
    second = Worker(reader, tmp_path)
    snapshot.restore(second.model, second.blocks, *snapshot.capture(first.model, first.blocks))
    torch.testing.assert_close(second.train([2]), first.train([2]), rtol=0, atol=0.005)
    tensors, _ = snapshot.capture(second.model, second.blocks)
    assert tensors["optimizer.exp_avg/1.weight"].dtype == (torch.float32 if reader == "resident" else torch.bfloat16)
    assert tensors["optimizer.exp_avg/0.weight"].dtype == torch.float32


def test_muon_drops_the_second_moment_that_a_stored_matrix_has(tmp_path):
    worker = Worker("resident", tmp_path)
    worker.train(range(1))
    tensors, scalars = snapshot.capture(worker.model, worker.blocks)
    unused = {f"optimizer.exp_avg_sq/{n}.weight": torch.zeros_like(worker.model[n].weight) for n in (1, 3)}
    assert tensors.keys().isdisjoint(unused)
    snapshot.restore(worker.model, worker.blocks, tensors | unused, scalars)
    assert snapshot.capture(worker.model, worker.blocks)[0].keys() == tensors.keys()
