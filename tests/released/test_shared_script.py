"""A shared script that a release has stopped continues its run."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from api.sharing_groups import Group, assert_equal, group
from released import shared_script
from released.homes import FRIEND
from released.stored import near
from released.test_homes import assert_settings_kept, settings
from shoal.transport.peering.invitation import Invitation

pytestmark = pytest.mark.system

__all__ = ["group"]


@pytest.mark.parametrize("friend_returns", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_the_script_resumes_its_run_near_the_losses_of_the_release(
    group: Group, tmp_path: Path, friend_returns: bool
) -> None:
    folder = shared_script.restore(tmp_path)
    before = settings(folder)
    stored_invitation = (tmp_path / FRIEND / shared_script.INVITATION).read_text()
    recorded = json.loads((shared_script.HOMES / "results.json").read_text())

    host = shared_script.resumed_host(group)

    assert shared_script.first_losses(host) == near(recorded["losses"])
    assert Invitation.find(host.invitation()["SHOAL_INVITATION"]).admits.run == (
        Invitation.find(stored_invitation).admits.run
    )
    assert_settings_kept(before, folder)
    if friend_returns:
        friend = group.start(FRIEND, SHOAL_INVITATION=stored_invitation)
        friend.trains_with_a_friend()
        group.pace(0.002)
        assert_equal(host.result(), friend.result())
