"""Sequence packing loses no target, and no sample attends to another."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from shoal.core import loading
from shoal.data import packing
from shoal.data.packing import IGNORE, MARKS, Marking, Packed, fit
from shoal.data.tokenizer import Bytes, Part
from shoal.errors import UserError
from shoal.job import Job
from shoal.models import hugging_face
from shoal.models.gpt import GPT
from shoal.models.losses import next_token

CHAT: list[list[Part]] = [
    [("Is it a fish? ", False), ("Yes.\0", True)],
    [("And this?", False), ("No, a whale.\0", True), ("Oh", False), ("!\0", True)],
    [("A text alone.\0", True)],
    [("?", False), ("!", True)],
]


def row_of(samples: list[list[Part]]) -> Any:
    return np.concatenate(Marking(Bytes()).marked(samples)).astype("<u2")


def windows(samples: list[list[Part]], sequence: int, *, together: bool = True) -> Packed:
    return Packed(row_of(samples), vocab=256, sequence=sequence, together=together)


def answers(samples: list[list[Part]]) -> list[int]:
    """All targets: a sample's bytes that count towards the loss, except its first."""
    return sorted(
        byte
        for sample in samples
        for byte, learned in [(b, learned) for text, learned in sample for b in text.encode()][1:]
        if learned
    )


@settings(deadline=None)
@given(st.lists(st.integers(1, 12), max_size=60))
def test_samples_are_fitted_into_few_windows(sizes: list[int]) -> None:
    window = fit(np.array(sizes, np.int64), 12)
    full = np.bincount(window, weights=sizes, minlength=0) if sizes else np.empty(0)
    assert ((full > 0) & (full <= 12)).all()
    plain: list[int] = []  # the same by the book: a sample at a time
    for size in sorted(sizes, reverse=True):
        fits = [k for k, room in enumerate(plain) if room >= size]
        best = min(fits, key=plain.__getitem__) if fits else len(plain)
        plain[best : best + 1] = [(plain[best] if fits else 12) - size]
    assert len(full) == len(plain)


def test_dynamic_packing_joins_the_samples_of_a_micro_batch_without_padding() -> None:
    dataset = Packed(row_of(CHAT), vocab=256, sequence=32, together="dynamic")
    lengths = dataset.lengths(range(4))
    assert lengths == [sum(len(text) for text, _ in sample) - 1 for sample in CHAT]
    _, targets, positions = dataset.joined_batch(range(4), width=sum(lengths))
    assert positions.tolist() == [[position for length in lengths for position in range(length)]]
    assert sorted(targets[targets != IGNORE].tolist()) == answers(CHAT)
    _, padded, _ = dataset.joined_batch([0, 2], width=lengths[0])
    assert padded.shape == (2, lengths[0])
    assert (padded != IGNORE).sum(1).tolist() == dataset.target_counts([0, 2])


@pytest.mark.parametrize("together", [True, False])
@pytest.mark.parametrize("chunk", [7, 1 << 24])
def test_every_answer_is_learned_once(monkeypatch: pytest.MonkeyPatch, together: bool, chunk: int) -> None:
    monkeypatch.setattr(packing, "CHUNK", chunk)
    found = windows(CHAT, 32, together=together)
    _, targets, *positions = found.batch(range(len(found)))
    assert sorted(targets[targets != IGNORE].tolist()) == answers(CHAT)
    assert (len(found), len(positions)) == ((2, 1) if together else (4, 0))
    with pytest.raises(IndexError):
        found.batch([len(found)])


def test_a_window_in_full() -> None:
    inputs, targets, positions = windows([[("ab", False), ("c\0", True)], [("xy", True)]], 5).batch([0])
    assert inputs.tolist() == [[*b"abc", ord("x"), 0]]
    assert targets.tolist() == [[IGNORE, *b"c\0y", IGNORE]]
    assert positions.tolist() == [[0, 1, 2, 0, 0]]


def test_long_texts_go_on_and_long_conversations_are_cut() -> None:
    text, asked = "0123456789", [("ab", False), ("cdefgh", True)]
    found = windows([[(text, True)], asked, [("question", False), ("answer", True)]], 4)
    _, targets, _ = found.batch(range(len(found)))
    assert sorted(targets[targets != IGNORE].tolist()) == sorted(text[1:].encode() + b"cde")
    assert (found.samples, found.kept.tolist()) == (3, [0, 1])


@pytest.mark.parametrize(
    "model",
    [
        lambda: GPT(256, 40, layers=2, width=16, heads=2),
        lambda: hugging_face.causal("gpt2", 256, 40, n_layer=2, n_embd=16, n_head=2, **_NO_DROPOUT),
        lambda: hugging_face.causal("llama", 256, 40, num_hidden_layers=2, hidden_size=16, num_attention_heads=2),
    ],
    ids=["gpt", "hf-gpt2", "hf-llama"],
)
def test_samples_that_share_a_window_do_not_see_each_other(model: Any) -> None:
    torch.manual_seed(0)
    made: nn.Module = model().double()
    with torch.no_grad():
        for parameter in made.parameters():  # large enough that another sample in sight would be noticed
            parameter.mul_(5)
        sums = []
        for together in (True, False):
            found = windows(CHAT, 40, together=together)
            total, count = next_token(made, found.batch(range(len(found))))
            sums.append((total.item(), count.item()))
    assert sums[0] == pytest.approx(sums[1], rel=1e-10)
    assert sums[0][1] == len(answers(CHAT))


_NO_DROPOUT = {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0}


def test_marks_leave_room_for_every_id() -> None:
    assert row_of(CHAT).max() < 256 * MARKS


@pytest.mark.parametrize("pack", [True, False])
def test_records_leave_nothing_to_mask(pack: bool, tmp_path: Path) -> None:
    """Padding would be masked and learned, and so would questions."""
    (tmp_path / "r.jsonl").write_text('{"text": "fish"}\n' * 3 + '{"text": "whale"}\n')
    data = {"source": "records", "files": ["r.jsonl"], "sequence": 16, "held_out": 0, "pack": pack}
    job = Job.model_validate(
        {"folder": str(tmp_path), "data": data, "model": {"loss": "shoal.models.losses:masked_token"}}
    )
    with pytest.raises(UserError, match=r"model.loss: the masked-token loss needs windows full of text"):
        loading.load(job)
