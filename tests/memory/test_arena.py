"""The memory for offloaded activations does not grow with the number of row lengths."""

import random
from types import SimpleNamespace

import pytest
import torch

from shoal.devices import hardware
from shoal.devices.gpu import Gpu
from shoal.memory import _place
from shoal.memory._place import Disk, Host
from shoal.memory._saved import Offloading

WIDTH = 64
LAYERS = 6
LONGEST = 120
PLANNED_BYTES = LAYERS * LONGEST * WIDTH * 4


class Pinning:
    """A GPU of which only the pinned memory is counted. It refuses more than `most_bytes`."""

    def __init__(self, most_bytes=float("inf")):
        self.most_bytes = most_bytes
        self.nbytes = 0
        self.peak_bytes = 0
        self.calls = 0
        self.addresses = []

    def lock(self, tensor):
        self.calls += 1
        if self.nbytes + tensor.nbytes > self.most_bytes:
            raise RuntimeError("out of memory (2)")
        self.nbytes += tensor.nbytes
        self.addresses.append(tensor.data_ptr())
        self.peak_bytes = max(self.peak_bytes, self.nbytes)

    def unlock(self, tensors):
        self.nbytes -= sum(tensor.nbytes for tensor in tensors)
        tensors.clear()


def at_once(function, *_):
    result = function()
    return lambda: result


def check_passes(place, reserve=0):
    """Passes over 50 lengths of rows have the gradients of passes without offloading."""
    offloading = Offloading(place, at_once, room=0, reserve=reserve)
    for length in random.Random(0).sample(range(20, LONGEST + 1), 50):
        x = torch.linspace(-1, 1, length * WIDTH).view(length, WIDTH).requires_grad_()
        (expected,) = torch.autograd.grad(layers(x), x)
        with offloading.saving([]):
            loss = layers(x)
        assert torch.equal(torch.autograd.grad(loss, x)[0], expected)


def layers(x):
    for _ in range(LAYERS):
        x = (x + 1).tanh()
    return x.sum()


def test_the_planned_memory_is_pinned_once():
    gpu = Pinning()
    check_passes(Host(gpu), reserve=PLANNED_BYTES)
    assert (gpu.calls, gpu.peak_bytes, gpu.nbytes) == (1, PLANNED_BYTES, 0)


def test_without_a_plan_pinned_memory_stays_within_the_longest_pass():
    gpu = Pinning()
    check_passes(Host(gpu))
    assert PLANNED_BYTES / 2 < gpu.peak_bytes <= PLANNED_BYTES
    assert gpu.calls < 10


def test_files_stay_within_the_longest_pass(tmp_path, monkeypatch):
    files = []
    make = _place.in_file
    monkeypatch.setattr(_place, "in_file", lambda folder, nbytes: files.append(nbytes) or make(folder, nbytes))
    check_passes(Disk(tmp_path))
    assert max(files) <= PLANNED_BYTES
    assert len(files) < 50


@pytest.mark.parametrize("seed", range(3))
def test_buffers_that_return_in_any_order_never_overlap(seed):
    generator = random.Random(seed)
    gpu = Pinning()
    place = Host(gpu)
    place.reserve(4096)
    lent = []
    for number in range(250):
        lent.append((number, place.take(generator.randrange(700)).fill_(number)))
        while lent and generator.random() < 0.5:
            value, buffer = lent.pop(generator.randrange(len(lent)))
            assert buffer.eq(value).all()
            place.give(buffer)
    for _, buffer in lent:
        place.give(buffer)
    assert place.take(4096).data_ptr() in gpu.addresses  # the holes have joined


def test_after_a_refusal_nothing_more_is_pinned_and_some_is_released():
    gpu = Pinning(most_bytes=8500)
    place = Host(gpu)
    weights = [place.keep_for_transfers(torch.full((250,), float(number))) for number in range(20)]
    assert [float(weight.mean()) for weight in weights] == [*range(20)]
    assert (gpu.calls, gpu.nbytes) == (9, 6000)
    check_passes(place, reserve=PLANNED_BYTES)
    assert gpu.calls == 9


@pytest.mark.parametrize(("system", "expected"), [("Linux", float("inf")), ("Windows", 12.8e9), ("WSL", 2**29)])
def test_windows_and_wsl_have_a_budget(monkeypatch, system, expected):
    monkeypatch.setattr(hardware.system, "IS_WINDOWS", system == "Windows")
    monkeypatch.setattr(hardware.system, "is_wsl", lambda: system == "WSL")
    monkeypatch.setattr(hardware.cgroups, "memory_bytes", lambda: 32e9)
    assert hardware.pinnable_bytes() == expected


def test_what_exceeds_the_budget_is_neither_pinned_nor_copied(monkeypatch):
    monkeypatch.setattr(_place, "pinnable_bytes", lambda: 2500)
    gpu = Pinning()
    place = Host(gpu)
    weights = [torch.zeros(250) for _ in range(4)]
    kept = [*map(place.keep_for_transfers, weights)]
    assert [one is other for one, other in zip(kept, weights, strict=True)] == [False, False, True, True]
    assert gpu.nbytes == 2000


def test_pinned_memory_that_is_no_longer_used_is_released():
    gpu = Pinning()
    place = Host(gpu)
    in_use = place.zeros(100, torch.float32)[50:].detach()
    for _ in range(3):
        place.zeros(250, torch.float32)
    assert gpu.nbytes == in_use.untyped_storage().nbytes() + 1000


def test_a_refusal_of_cuda_does_not_fail_the_next_launch(monkeypatch):
    """The runtime keeps its last error, which torch raises after the next launch."""
    errors = []

    def register(address, nbytes, flags):
        errors.append(2)
        return 2

    def check(status):
        raise RuntimeError(f"out of memory ({status})")

    monkeypatch.setattr(torch.cuda, "cudart", lambda: SimpleNamespace(cudaHostRegister=register))
    monkeypatch.setattr(torch.cuda, "check_error", check)
    monkeypatch.setattr(torch, "ones", lambda *_, device: check(errors.pop()))
    card = SimpleNamespace(device=torch.device("cuda", 0), select=lambda: None, _backend=torch.cuda)
    with pytest.raises(RuntimeError, match="out of memory"):
        Gpu.lock(card, torch.zeros(8))
    assert errors == []
