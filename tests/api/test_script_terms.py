"""How `shoal.share` compares scripts, and which rows it gives them."""

from __future__ import annotations

from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, random_split

from shoal.api.sharing import description
from shoal.api.sharing.reader import check_batches
from shoal.api.sharing.rows import Rows
from shoal.api.sharing.weights import TrainableWeights
from shoal.errors import UserError
from shoal.job import Job
from shoal.mixing.pricing.job_prices import trains_all_weights
from shoal.shared_scripts import jobs, terms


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
    assert trains_all_weights(job) is not is_frozen


def test_slow_rows_are_sampled_more_thinly_and_still_compared(monkeypatch: pytest.MonkeyPatch) -> None:
    class Images(Dataset):
        def __init__(self, row_s: float, shift: int = 0) -> None:
            self.row_s = row_s
            self.shift = shift

        def __len__(self) -> int:
            return 5000

        def __getitem__(self, row: int) -> int:
            clock[0] += self.row_s
            return row + self.shift

    clock = [0.0]
    monkeypatch.setattr(description, "time", SimpleNamespace(perf_counter=lambda: clock[0]))
    check_batches(Rows(DataLoader(Images(0.01), batch_size=64)))
    slow = described_data(Images(0.01))
    assert clock[0] < 5.0
    job = hosted(described_data(Images(0.0)))
    terms.check(job, slow)
    with pytest.raises(UserError, match="the digest of 64 rows differs"):
        terms.check(job, described_data(Images(0.01, shift=1)))


def test_a_split_without_a_seed_is_refused_with_that_advice() -> None:
    splits = [random_split(range(40), [30, 10], torch.Generator().manual_seed(seed))[0] for seed in (0, 1)]
    with pytest.raises(UserError, match="set a seed"):
        terms.check(hosted(described_data(splits[0])), described_data(splits[1]))


def test_every_setting_of_an_optimizer_is_compared_except_its_kernels() -> None:
    def described_optimizer(**settings) -> str:
        return terms.encode(description.optimizer_terms(torch.optim.Adadelta(nn.Linear(1, 1).parameters(), **settings)))

    terms.check(hosted(described_optimizer()), described_optimizer(foreach=True))
    with pytest.raises(UserError, match=r"the optimizer's rho differs: this script has 0\.5"):
        terms.check(hosted(described_optimizer()), described_optimizer(rho=0.5))
