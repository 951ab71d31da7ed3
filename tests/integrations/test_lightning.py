"""A Lightning module under `ShoalStrategy` matches a plain loop that implements the algorithm by hand."""

from __future__ import annotations

from itertools import pairwise
from pathlib import Path

import pytest
import torch

pytest.importorskip("lightning")

from integrations import lightning_loops
from integrations.lightning_loops import EPOCHS, STEPS, Values
from wrapper.loops import Loops
from wrapper.runners import apart

pytestmark = [pytest.mark.system, pytest.mark.xdist_group("frameworks")]

GOSSIP = {"mixing": "gossip", "topology": "one-peer-exponential"}


def close(a: Values, b: Values, what: object) -> None:
    for name, value in a.items():
        torch.testing.assert_close(value, b[name], rtol=0, atol=1e-12, msg=f"{what} {name}")


def equal(a: Values, b: Values) -> bool:
    return a.keys() == b.keys() and all(torch.equal(a[name], b[name]) for name in a)


@pytest.mark.parametrize("manual", [False, True], ids=["automatic", "manual"])
@pytest.mark.parametrize("settings", [GOSSIP, {"mixing": "all-reduce"}], ids=lambda s: s["mixing"])
def test_a_module_trains_by_the_mixing(loops: Loops, tmp_path: Path, settings: dict[str, str], manual: bool) -> None:
    found = loops.run(2, lightning_loops.fitted, 2, str(tmp_path), settings, manual)
    assert not [ending for ending in found if isinstance(ending, Exception)], found
    expected = lightning_loops.reference([seen for _, seen, *_ in found], settings.get("topology"), manual)
    distance, drift = apart([after[-1] for after, *_ in found], list(found[0][3]))
    for rank, (after, seen, evaluated, end, logged) in enumerate(found):
        assert logged == pytest.approx({"consensus_distance": distance, "drift": drift}, rel=1e-5)
        assert len(after) == STEPS and not torch.equal(seen[0][0], found[1 - rank][1][0][0])
        for t, values in enumerate(after):
            close(values, expected[t][rank], (rank, t))
        middle = {name: (v + found[1 - rank][0][-1][name]) / 2 for name, v in after[-1].items()}
        close(end, middle, "the end")
        close(evaluated[-1], middle, "what was evaluated")
    last = max(tmp_path.glob("*.ckpt"), key=lambda path: path.stat().st_mtime)
    saved = torch.load(last, weights_only=True)["state_dict"]
    close(found[0][3], saved, "the last checkpoint")
    assert saved["_extra_state"] == {"seen": len(found[0][1])}


@pytest.mark.parametrize("settings", [GOSSIP, {"mixing": "all-reduce"}], ids=lambda s: s["mixing"])
def test_resuming_gives_the_same_bits(loops: Loops, tmp_path: Path, settings: dict[str, str]) -> None:
    whole = loops.run(2, lightning_loops.fitted, 2, str(tmp_path), settings)
    markers = set(tmp_path.glob("*.shoal-direct"))
    assert len(markers) == (0 if settings is GOSSIP else 2 * EPOCHS)
    written = [file.name for file in {*tmp_path.iterdir()} - markers if torch.load(file, weights_only=True)]
    assert len(written) == 2 * EPOCHS * (3 if settings is GOSSIP else 1)  # as Lightning opens them: nothing is executed
    checkpoint = lightning_loops.folder_of(tmp_path, STEPS // EPOCHS)
    again = loops.run(2, lightning_loops.fitted, 2, str(tmp_path), settings, False, checkpoint)
    for a, b in zip(whole, again, strict=True):
        assert len(b[0]) == STEPS // EPOCHS
        assert all(equal(x, y) for x, y in zip(a[0][-len(b[0]) :], b[0], strict=True))
        assert equal(a[3], b[3])


@pytest.mark.parametrize("precision", ["bf16", "fp16"])
def test_passes_may_be_in_16_bits(loops: Loops, tmp_path: Path, precision: str) -> None:
    """In fp16 with Lightning's GradScaler, which leaves out steps that overflow: one process to the bit, two whole."""
    (plain,) = loops.run(1, lightning_loops.fitted, 1, str(tmp_path / "plain"), None, False, None, precision)
    steps = [values["first.0.weight"] for values in plain[0]]
    left_out = [torch.equal(a, b) for a, b in pairwise(steps)]
    assert any(left_out) == (precision == "fp16")
    for settings in (GOSSIP, {"mixing": "all-reduce"}):
        folder = str(tmp_path / settings["mixing"])
        (ours,) = loops.run(1, lightning_loops.fitted, 1, folder, settings, False, None, precision)
        assert all(equal(a, b) for a, b in zip(ours[0], plain[0], strict=True))
    two = loops.run(2, lightning_loops.fitted, 2, str(tmp_path), GOSSIP, False, None, precision)
    (mine, _, _, end, _), (other, _, _, same, _) = two
    assert equal(end, same) and all(value.isfinite().all() and value.dtype == torch.float32 for value in end.values())
    for name, value in end.items():
        torch.testing.assert_close(value, (mine[-1][name] + other[-1][name]) / 2, rtol=0, atol=1e-7)


def test_one_process_is_plain_lightning(loops: Loops, tmp_path: Path) -> None:
    (plain,) = loops.run(1, lightning_loops.fitted, 1, str(tmp_path / "plain"), None)
    for settings in (GOSSIP, {"mixing": "all-reduce"}):
        (ours,) = loops.run(1, lightning_loops.fitted, 1, str(tmp_path / settings["mixing"]), settings)
        assert all(equal(a, b) for a, b in zip(ours[0], plain[0], strict=True))


def test_an_asynchronous_mixing_is_refused() -> None:
    from shoal.errors import UserError
    from shoal.integrations.lightning import ShoalStrategy

    with pytest.raises(UserError, match="while the framework evaluates the mean"):
        ShoalStrategy(mixing="hop")
