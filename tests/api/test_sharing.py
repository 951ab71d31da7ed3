"""`shoal.share` in real scripts."""

from __future__ import annotations

import json
import re
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
import torch
from safetensors.torch import load_file

from api.kernels import started_kernel
from api.sharing_groups import DEADLINE_S, SCRIPTS, SLOW_ROW_S, Group, assert_equal, group
from task_jobs import save_model

pytestmark = [pytest.mark.system, pytest.mark.skipif(sys.platform != "linux", reason="needs a network namespace")]

__all__ = ["group"]


def use_trainer(group: Group, folder: Path, trainer: str, steps: int) -> None:
    save_model(folder / "model", "llama", num_hidden_layers=1)
    group.variables = {"TRAINER": trainer, "MODEL": folder / "model", "STEPS": steps}
    group.pace(2 * SLOW_ROW_S)


def test_a_loop_trains_as_before_until_a_friend_joins_and_both_end_with_one_model(group: Group) -> None:
    group.variables = {"STEPS": 300}
    host = group.start("host")
    friend = group.start("friend", **host.invitation())
    friend.trains_with_a_friend()
    group.pace(0.002)
    assert_equal(host.result(), friend.result())

    group.pace(0)
    plain = group.start("plain", PLAIN=1)
    plain.result()
    losses, alone = host.reports(), plain.reports()
    joined_at = min(friend.reports().keys() - {0})  # it tests its loss as step 0
    assert joined_at > 1 and all(losses[step] == alone[step] for step in range(joined_at - 1))
    rows = [script.reports("rows") for script in (host, friend)]
    shared = [step for step in rows[0].keys() & rows[1].keys() if step > joined_at + 8]
    assert shared and {rows[0][step] + rows[1][step] for step in shared} <= {16, 4}
    assert sum([*losses.values()][-20:]) < 0.3 * sum(alone[step] for step in range(20))


def test_a_loop_over_epochs_ends_with_one_state_and_one_rate(group: Group) -> None:
    host = group.start("host", "epoch_loop.py")
    friend = group.start("friend", "epoch_loop.py", **host.invitation())
    friend.trains_with_a_friend()
    group.pace(0.002)
    assert_equal(host.result(), friend.result())
    rates = friend.reports("rate")
    assert max(rates) == 299 and all(rate == pytest.approx(0.01 * 0.9 ** (step // 25)) for step, rate in rates.items())
    assert "follows the run's" not in friend.errors and "among the members" not in friend.errors + host.errors


@pytest.mark.parametrize(
    "trainer", ["SFTTrainer", *(pytest.param(name, marks=pytest.mark.slow) for name in ("Trainer", "DPOTrainer"))]
)
def test_a_trainer_trains_with_a_friend(group: Group, tmp_path: Path, trainer: str) -> None:
    use_trainer(group, tmp_path, trainer, 160)
    host = group.start("host", "trl_script.py")
    friend = group.start("friend", "trl_script.py", **host.invitation())
    friend.trains_with_a_friend()
    group.pace(0.01)
    assert_equal(host.result(), friend.result())
    held_out = host.reports("eval_loss")
    assert friend.reports("eval_loss") and friend.reports("eval_loss").items() <= held_out.items()
    assert host.reports()[159] < 0.9 * host.reports()[0]
    files = [script.home / "out" / "checkpoint-160" / "adapter_model.safetensors" for script in (host, friend)]
    assert files[0].read_bytes() == files[1].read_bytes()


@pytest.mark.slow
def test_a_trainer_without_friends_has_the_losses_that_it_has_without_the_line(group: Group, tmp_path: Path) -> None:
    use_trainer(group, tmp_path, "SFTTrainer", 60)
    host = group.start("host", "trl_script.py")
    host.invitation()
    group.pace(0.01)
    plain = group.start("plain", "trl_script.py", PLAIN=1)
    assert_equal(host.result(), plain.result())
    assert host.reports() == plain.reports() and host.reports("eval_loss") == plain.reports("eval_loss")


def test_another_rate_is_refused_and_a_killed_friend_returns(group: Group) -> None:
    group.variables = {"STEPS": 400}
    host = group.start("host")
    other = group.start("other", RATE=0.1, **host.invitation())
    friend = group.start("friend", **host.invitation())
    assert other.process.wait(DEADLINE_S) == 1
    assert "the learning rate differs: this script has 0.1, and the host's has 0.01" in other.errors
    friend.trains_with_a_friend()
    friend.process.kill()
    host.says("this machine trains alone")
    assert not friend.left_behind()
    friend = group.start("friend", **host.invitation())
    friend.trains_with_a_friend()
    group.pace(0.002)
    assert_equal(host.result(), friend.result())


@pytest.mark.slow
def test_a_summed_loss_is_refused_and_the_host_trains_an_unfrozen_layer_alone(group: Group) -> None:
    host = group.start("host", "unfreezing_loop.py")
    invitation = host.invitation()
    summing = group.start("summing", "unfreezing_loop.py", SUMS=1, **invitation)
    friend = group.start("friend", "unfreezing_loop.py", **invitation)
    assert summing.process.wait(DEADLINE_S) == 1 and "dividing a batch changes the gradient of weight" in summing.errors
    friend.trains_with_a_friend()
    group.pace(0.001)
    assert friend.process.wait(DEADLINE_S) == 1 and "table is trained, but was not when" in friend.errors
    assert host.process.wait(DEADLINE_S) == 0 and "alone from here on" in host.errors
    saved = torch.load(host.home / "model.pt")
    assert saved["weight"].item() == pytest.approx(1.0, abs=0.02)
    assert saved["table"].eq(1 / 16).all() and not (friend.home / "model.pt").exists()


@pytest.mark.slow
def test_a_friend_fails_if_only_the_host_unfreezes_a_layer(group: Group) -> None:
    host = group.start("host", "unfreezing_loop.py")
    friend = group.start("friend", "unfreezing_loop.py", FROZEN=1, **host.invitation())
    friend.trains_with_a_friend()
    group.pace(0.001)
    assert friend.process.wait(DEADLINE_S) == 1 and "the host has ended the run, and finishes" in friend.errors
    assert host.process.wait(DEADLINE_S) == 0 and torch.load(host.home / "model.pt")["table"].eq(1 / 16).all()


@pytest.mark.slow
def test_the_host_outlasts_a_script_that_hangs_and_then_raises(group: Group) -> None:
    group.variables = {"STEPS": 300}
    host = group.start("host")
    friend = group.start("friend", **host.invitation())
    friend.trains_with_a_friend()
    (friend.home / "hang").touch()
    host.says("this machine trains alone")
    (friend.home / "raise").touch()
    (friend.home / "hang").unlink()
    assert friend.process.wait(DEADLINE_S) == 1 and "the script has failed" in friend.errors
    group.pace(0.002)
    host.result()
    assert max(host.reports()) == 299


@pytest.mark.slow
def test_an_interrupted_host_resumes_into_its_friends_run(group: Group) -> None:
    group.variables = {"STEPS": 400, "SAVES": 1}
    host = group.start("host")
    friend = group.start("friend", **host.invitation())
    friend.trains_with_a_friend()
    host.until((host.home / "checkpoint.pt").exists)
    host.process.send_signal(signal.SIGINT)
    assert host.process.wait(DEADLINE_S) != 0 and not host.left_behind()
    friend.says("this machine trains alone")
    host = group.start("host")
    host.trains_with_a_friend()
    group.pace(0.002)
    assert_equal(host.result(), friend.result())


@pytest.mark.slow
def test_an_interrupted_trainer_resumes_from_its_checkpoint_with_the_same_invitation(
    group: Group, tmp_path: Path
) -> None:
    use_trainer(group, tmp_path, "SFTTrainer", 200)
    host = group.start("host", "trl_script.py")
    invitation = host.invitation()
    group.pace(0.02)
    host.until(lambda: 55 in host.reports())
    host.process.send_signal(signal.SIGINT)
    assert host.process.wait(DEADLINE_S) != 0 and not host.left_behind()
    group.pace(2 * SLOW_ROW_S)
    host = group.start("host", "trl_script.py", RESUMES=1)
    host.invitation()
    friend = group.start("friend", "trl_script.py", **invitation)
    friend.trains_with_a_friend()
    group.pace(0.01)
    assert_equal(host.result(), friend.result())
    assert min(host.reports()) == 50 < min(friend.reports())


@pytest.mark.slow
def test_a_trainer_that_stops_early_keeps_the_checkpoint_of_its_choice_and_ends_the_run(
    group: Group, tmp_path: Path
) -> None:
    use_trainer(group, tmp_path, "SFTTrainer", 400)
    host = group.start("host", "trl_script.py", WORST=1)
    friend = group.start("friend", "trl_script.py", WORST=1, **host.invitation())
    friend.trains_with_a_friend()
    group.pace(0.02)
    host.until(lambda: 110 in host.reports())
    (host.home / "stop").touch()
    ended = host.result()
    assert_equal(friend.result(), ended)
    assert max(host.reports()) == 199 <= max(friend.reports()) < 299
    chosen = json.loads((host.home / "out/checkpoint-200/trainer_state.json").read_text())["best_model_checkpoint"]
    assert chosen.endswith("-100")
    saved = load_file(host.home / chosen / "adapter_model.safetensors")
    assert_equal({name.replace(".default", ""): each for name, each in ended.items()}, saved)


@pytest.mark.slow
def test_three_scripts_on_one_machine_train_together_until_the_hosts_loop_breaks(group: Group, tmp_path: Path) -> None:
    group.variables = {"STEPS": 2000, **{f"XDG_{kind}_HOME": tmp_path / kind for kind in ("CONFIG", "STATE")}}
    host = group.start("host")
    friends = [group.start(name, **host.invitation()) for name in ("second", "third")]
    host.says("3 machines train")
    with pytest.raises(subprocess.CalledProcessError) as again:
        subprocess.check_output(
            host.process.args, cwd=host.home, env=group.environment(host.home), stderr=subprocess.STDOUT, timeout=60
        )
    assert b"this script is running in this folder already" in again.value.output
    (host.home / "stop").touch()
    host.result()
    assert_equal(*(friend.result() for friend in friends))
    assert max(friends[0].reports()) < max(host.reports()) + 30


@pytest.mark.slow
def test_a_notebooks_cell_runs_again_after_an_interrupt_and_after_its_end(group: Group, tmp_path: Path) -> None:
    use_trainer(group, tmp_path, "SFTTrainer", 160)
    setup, _ = (SCRIPTS / "trl_script.py").read_text().split('if "PLAIN" not in os.environ:')
    cell = "import shoal\nshoal.share(trainer)\ntrainer.train()"
    friends = []

    def invite(text: str) -> None:
        if not friends and (found := re.search(r"SHOAL_INVITATION=(\S+)\n", text)):
            friends.append(group.start("friend", "trl_script.py", SHOAL_INVITATION=found[1]))
        if "2 machines train" in text:
            group.pace(0.01)

    home = tmp_path / "notebook"
    with started_kernel(home, group.environment(home)) as kernel:
        assert kernel.run(setup)["error"] is None
        assert kernel.run(cell, interrupt_at="SHOAL_INVITATION")["error"] == "KeyboardInterrupt"
        again = kernel.run(cell, on_text=invite)
        assert again["error"] is None, again["text"]
        kernel.run("save()")
        assert_equal(torch.load(home / "model.pt"), friends[0].result())
        group.pace(0)
        assert kernel.run(cell)["error"] is None
        assert not psutil.Process(kernel.pid).children()
