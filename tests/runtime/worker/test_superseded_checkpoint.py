"""Workers of one machine that leave a run at different steps save into one folder."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from core.state.test_checkpoint import save
from shoal.runtime.loop import checkpointing


@pytest.mark.parametrize(("step", "is_superseded"), [(1, True), (3, False)])
def test_a_failed_checkpoint_is_an_error_unless_a_later_one_exists(tmp_path, monkeypatch, step, is_superseded):
    save(tmp_path, 2)
    monkeypatch.setattr(checkpointing, "decide_at_leader", AsyncMock(return_value={"shards": []}))
    saver = Mock(peers=("a",), _folder=tmp_path)
    result = asyncio.run(checkpointing.ReplicaSaver._commit_all(saver, step, {"problem": "pruned"}, counted=False))
    assert result == (tmp_path / "step-00000002" if is_superseded else "pruned")
