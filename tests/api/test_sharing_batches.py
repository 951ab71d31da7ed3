"""The batches that members lease are those of the script's own loader."""

from __future__ import annotations

import os
import random

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import BatchSampler, DataLoader, Dataset, Sampler, get_worker_info

import shoal
from api.sharing_replay import Replay, fresh_accelerate, replay
from shoal.api.sharing import description
from shoal.api.sharing.isolation import next_shuffle_seed
from shoal.api.sharing.reader import BatchReader, check_batches
from shoal.api.sharing.rows import Division, Rows
from shoal.errors import UserError

pytestmark = pytest.mark.system

__all__ = ["fresh_accelerate", "replay"]


def shared_batches(loader: DataLoader, epochs: int = 1) -> list:
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    with shoal.share(model, optimizer, steps=epochs * len(loader)) as run:
        return [*run.batches(loader)]


@pytest.mark.quick
def test_leased_rows_follow_the_first_epoch_of_a_shuffling_loader_and_draw_nothing() -> None:
    loader = DataLoader(range(10), batch_size=4, shuffle=True)
    state = torch.get_rng_state()
    seed = next_shuffle_seed()
    epochs = [Rows(loader).at([(start, start + 12)], 4, seed) for start in (0, 12)]
    assert torch.equal(state, torch.get_rng_state())
    assert epochs[0] == [batch.tolist() for batch in loader]
    assert epochs[1] != epochs[0] and sorted(row for batch in epochs[1] for row in batch) == [*range(10)]


class WithoutDuplicates(BatchSampler):
    """Forms batches itself, some of them short. Its `sampler` is the data set, as in sentence-transformers."""

    def __iter__(self):
        return iter([[0, 2, 4, 6], [1, 3, 5], [7, 8, 9]])


def test_a_batch_samplers_own_batches_are_leased_whole() -> None:
    data = [{"text": f"row {row}"} for row in range(10)]
    rows = Rows(DataLoader(data, batch_sampler=WithoutDuplicates(data, 4, False)), 3, Division.MICRO_BATCHES)
    check_batches(rows)
    assert rows.at([(0, 1)], rows.positions, 0) == [[0, 2, 4, 6]]
    assert rows.at([(1, 3)], rows.positions, 0) == [[1, 3, 5], [7, 8, 9]]


def test_members_with_other_micro_batches_agree_on_the_rows() -> None:
    host = Rows(DataLoader(range(20), batch_size=4), 2, Division.MICRO_BATCHES)
    friend = Rows(DataLoader(range(20), batch_size=2), 4, Division.MICRO_BATCHES)
    assert host.at([(2, 3)], host.positions, 0) == [[8, 9, 10, 11]]
    assert friend.at([(3, 4)], host.positions, 0) == [[12, 13], [14, 15]]


def test_a_script_with_large_batches_never_gets_a_single_row() -> None:
    loader = DataLoader(range(16), batch_size=8)
    assert Rows(loader, 1, Division.MICRO_BATCHES).at([(7, 8)], 8, 0) == [[7, 7]]
    assert Rows(loader, 1, Division.ROWS).at([(7, 8)], 8, 0) == [[7]]


def test_a_single_row_that_ends_the_data_counts_once_in_whole_micro_batches() -> None:
    assert Rows(DataLoader(range(9), batch_size=8), 2, Division.MICRO_BATCHES).at([(1, 2)], 2, 0) == [[8]]


def test_a_loader_that_changes_its_batches_is_refused_before_training(replay: Replay) -> None:
    class Normalising(DataLoader):
        def __iter__(self):
            return ({**batch, "pixels": batch["pixels"] / 255} for batch in super().__iter__())

    data = [{"label": row, "pixels": torch.rand(2)} for row in range(8)]
    with pytest.raises(UserError, match=r"Normalising gives another batch\['pixels'\] than its sampler"):
        shared_batches(Normalising(data, batch_size=4, shuffle=True))
    assert replay.host is None


class Augmented(Dataset):
    def __init__(self) -> None:
        self.generator = np.random.default_rng(0)

    def __len__(self) -> int:
        return 20

    def __getitem__(self, row: int) -> torch.Tensor:
        return torch.tensor([row, self.generator.random(), random.random(), torch.rand(()).item()])


class InPlace(Sampler):
    def __init__(self) -> None:
        self.rows = [*range(20)]

    def __len__(self) -> int:
        return len(self.rows)

    def __iter__(self):
        random.shuffle(self.rows)
        return iter(self.rows)


@pytest.mark.parametrize("workers", [0, 1])
def test_the_checks_leave_random_data_as_it_would_be(replay: Replay, workers: int) -> None:
    def loader() -> DataLoader:
        random.seed(0)
        torch.manual_seed(0)
        return DataLoader(Augmented(), 4, sampler=InPlace(), num_workers=workers, persistent_workers=workers > 0)

    shared = shared_batches(loader(), epochs=2)
    plain = loader()
    nn.Linear(1, 1)  # draws what the shared script's model has drawn
    torch.testing.assert_close(shared, [*plain, *plain], rtol=0, atol=0)


def test_data_that_no_seed_repeats_is_accepted() -> None:
    check_batches(Rows(DataLoader(range(8), batch_size=4, collate_fn=lambda rows: os.urandom(8))))


class OpenedByWorkers(Dataset):
    def __len__(self) -> int:
        return 24

    def __getitem__(self, row: int) -> int:
        return self.file[row]


def open_file(_: int) -> None:
    get_worker_info().dataset.file = range(100, 124)


def test_a_data_set_that_its_workers_open_is_described_and_leased(replay: Replay) -> None:
    loader = DataLoader(OpenedByWorkers(), batch_size=8, num_workers=1, worker_init_fn=open_file)
    assert description.data_terms(Rows(loader)) == description.data_terms(Rows(DataLoader(range(100, 124))))
    replay.joins_at = 1
    assert [(len(batch), batch[0]) for batch in shared_batches(loader)] == [(8, 100), (4, 108), (4, 116)]


def with_process(rows: list[int]) -> tuple[list[int], int]:
    return rows, os.getpid()


def test_the_same_workers_read_ahead_until_the_shares_change() -> None:
    rows = Rows(DataLoader(range(64), batch_size=4, num_workers=1, collate_fn=with_process))
    reader = BatchReader(rows.loader)
    following = rows.after([(0, 2)], 4, 0)
    ((_, worker),) = reader.read([[0, 1]], following)
    assert worker != os.getpid()
    assert reader.read([[4, 5]]) == [([4, 5], worker)]
    assert next(following) == [16, 17]  # the two batches before it have been requested
    assert reader.read([[8, 9, 10]])[0][0] == [8, 9, 10]


@pytest.mark.usefixtures("fresh_accelerate")
def test_leased_batches_are_on_the_device_of_a_prepared_loader(replay: Replay) -> None:
    from accelerate.data_loader import prepare_data_loader

    loader = prepare_data_loader(DataLoader(range(12), batch_size=4), torch.device("meta"), put_on_device=True)
    replay.joins_at = 1
    assert [(len(batch), batch.is_meta) for batch in shared_batches(loader)] == [(4, True), (2, True), (2, True)]


def test_the_short_step_of_an_epoch_says_nothing_about_a_members_speed(replay: Replay) -> None:
    replay.joins_at = 4
    shared_batches(DataLoader(range(10), batch_size=4), epochs=2)
    assert replay.host.untimed == [2, 5]


def test_a_host_whose_lease_cannot_be_collated_goes_on_alone(replay: Replay) -> None:
    def collate(rows: list[int]) -> list[int]:
        if len(rows) == 3:
            raise ValueError("expected pairs")
        return rows

    replay.joins_at = 1
    batches = shared_batches(DataLoader(range(18), batch_size=6, collate_fn=collate))
    assert [row for batch in batches for row in batch] == [*range(18)]
    assert replay.failures == ["its part of step 2 has failed: ValueError('expected pairs')"]
