"""How `shoal.share` compares scripts, and which rows it gives them."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import ChainDataset, DataLoader, Dataset

import shoal
from shoal.api.sharing import description
from shoal.api.sharing.rows import Rows, next_shuffle_seed
from shoal.api.sharing.weights import TrainableWeights
from shoal.errors import UserError
from shoal.job import Job
from shoal.runtime.scripts import jobs, terms


def described(*, rate=0.01, rank=2, base=0, rows=20, shift=0, dtype=torch.float32, template="{{ text }}") -> str:
    torch.manual_seed(base)
    model = nn.Sequential(nn.Linear(4, 4).requires_grad_(False), nn.Linear(4, rank)).to(dtype)
    loader = DataLoader([{"ids": torch.tensor([n, n + shift])} for n in range(rows)], batch_size=4)
    own = {
        **description.model_terms(model, TrainableWeights(model)),
        **description.optimizer_terms(torch.optim.AdamW(model[1].parameters(), lr=rate)),
        **description.data_terms(Rows(loader)),
        "the chat template": "{% if system %}" * 10 + template,
    }
    return terms.encode(own)


def hosted(encoded: str, *, is_adapter: bool = True) -> Job:
    return Job.model_validate(jobs.tables(size=64, is_adapter=is_adapter, terms=encoded, seed=0, steps=9, batch=4))


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"rate": 0.1}, r"the learning rate differs: this script has 0\.1, and the host's has 0\.01"),
        ({"rank": 3}, r"a trained parameter differs: .*1\.weight \[3, 4\].*1\.weight \[2, 4\]"),
        ({"base": 1}, "the base model differs: this script has 'Sequential', and the host's has other weights"),
        ({"rows": 21}, "the number of rows differs: this script has 21, and the host's has 20"),
        ({"shift": 1}, "the digest of the rows differs"),
        ({"template": "{{ other }}"}, r"the chat template differs: .*\{\{ other.*\{\{ text"),
    ],
)
def test_the_first_difference_is_refused_with_both_values(change: dict, message: str) -> None:
    with pytest.raises(UserError, match=message):
        terms.check(hosted(described()), described(**change))


def test_another_precision_is_no_difference() -> None:
    assert described(dtype=torch.bfloat16) != described()
    terms.check(hosted(described()), described(dtype=torch.bfloat16))


def described_data(rows) -> str:
    return terms.encode(description.data_terms(Rows(DataLoader(rows, batch_size=4))))


@pytest.mark.parametrize("form", [torch.Tensor.clone, torch.Tensor.numpy, torch.Tensor.tolist])
def test_data_of_floating_point_numbers_is_compared_up_to_its_rounding(form) -> None:
    values = torch.randn(2, 40, 100, generator=torch.Generator().manual_seed(0))
    values[:, :, 0] = torch.nan
    job = hosted(described_data(form(values[0])))
    terms.check(job, described_data(form(values[0].bfloat16().float())))
    with pytest.raises(UserError, match=r"a number in the data differs: this script has -?\d.*the host's has -?\d"):
        terms.check(job, described_data(form(values[1])))


def test_rows_may_have_arrays_that_torch_cannot_convert() -> None:
    def described_rows(word: str) -> str:
        rows = [{"words": np.array([word]), "mirrored": np.arange(3.0)[::-1], "none": np.zeros(0)}]
        return terms.encode(description.data_terms(Rows(DataLoader(rows, collate_fn=list))))

    terms.check(hosted(described_rows("one")), described_rows("one"))
    with pytest.raises(UserError, match="the digest of the rows differs"):
        terms.check(hosted(described_rows("one")), described_rows("two"))


def test_an_augmentation_with_its_own_generator_is_no_difference() -> None:
    class Noise(Dataset):
        def __init__(self, seed: int) -> None:
            self.generator = torch.Generator().manual_seed(seed)

        def __len__(self) -> int:
            return 8

        def __getitem__(self, row: int) -> torch.Tensor:
            return torch.randn(3, generator=self.generator)

    terms.check(hosted(described_data(Noise(0))), described_data(Noise(1)))


def test_scripts_and_jobs_do_not_join_each_other() -> None:
    with pytest.raises(UserError, match="run the host's script"):
        terms.check(hosted(described()), None)
    with pytest.raises(UserError, match="not shared from a script"):
        terms.check(Job(), described())
    with pytest.raises(UserError, match="damaged"):
        terms.check(hosted("nonsense"), described())


@pytest.mark.parametrize("is_frozen", [False, True])
def test_a_script_that_trains_an_adapter_is_priced_and_relayed_as_one(is_frozen: bool) -> None:
    model = nn.Sequential(nn.Linear(8, 8).requires_grad_(not is_frozen), nn.Linear(8, 1))
    job = hosted(described(), is_adapter=TrainableWeights(model).is_adapter)
    assert jobs.trains_all_weights(job) is not is_frozen


def test_leased_rows_follow_the_first_epoch_of_a_shuffling_loader_and_draw_nothing() -> None:
    loader = DataLoader(range(10), batch_size=4, shuffle=True)
    state = torch.get_rng_state()
    seed = next_shuffle_seed()
    epochs = [
        [Rows(loader).at([(first, first + 4)], seed) for first in range(start, start + 12, 4)] for start in (0, 12)
    ]
    assert torch.equal(state, torch.get_rng_state())
    assert epochs[0] == [batch.tolist() for batch in loader]
    assert epochs[1] != epochs[0] and sorted(row for batch in epochs[1] for row in batch) == [*range(10)]


def test_what_cannot_be_shared_is_refused_by_name() -> None:
    model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
    optimizer = torch.optim.SGD(model.parameters())
    with pytest.raises(UserError, match="BatchNorm1d"), shoal.share(model, optimizer, steps=3) as run:
        next(run.batches(DataLoader(range(4))))
    with pytest.raises(UserError, match="streamed"), shoal.share(model, optimizer, steps=3) as run:
        next(run.batches(DataLoader(ChainDataset([]))))
    torch.optim.lr_scheduler.LinearLR(optimizer)
    with pytest.raises(UserError, match="scheduler"):
        shoal.share(model, optimizer, steps=3)
