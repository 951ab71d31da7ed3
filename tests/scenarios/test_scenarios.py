"""A few scenarios with the real commands, and the parts of the tester on which its verdicts rest."""

from __future__ import annotations

import json
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import peft
import pytest
import torch
import transformers

from offline import unavailable
from scenarios import materials
from scenarios.scripts import KINDS, LEAST_ACTIONS, NETWORKS, UNCOUNTED, Script, draw

HERE = Path(__file__).parent


def test_seeds_give_different_scripts_that_cover_every_action_in_every_kind_of_run() -> None:
    verbs = {"join", "ctrl-c", "kill", "suspend", "resume", "false-start", "chat", "export", "expel", "clear-cache"}
    verbs |= {"move", "fill", "second-run", "readdress", "link", *UNCOUNTED}
    scripts = [draw(seed) for seed in range(200)]
    assert len({replace(script, name="").to_toml() for script in scripts}) == 200
    assert all(sum(action.verb not in UNCOUNTED for action in script.actions) > LEAST_ACTIONS for script in scripts)
    for kind in KINDS:
        of_kind = [script for script in scripts if script.kind == kind]
        assert {action.verb for script in of_kind for action in script.actions} == verbs
        assert len({(script.start, script.stalls) for script in of_kind}) == 4
        assert any(script.rewarded for script in of_kind) == (kind != "private")
        assert any(script.overfits for script in of_kind) == (kind != "private")
        assert {script.network for script in of_kind if script.lent} == set(NETWORKS)


def test_a_printed_script_replays_its_seed() -> None:
    for seed in range(20):
        assert Script.from_toml(draw(seed).to_toml()) == draw(seed)


@pytest.mark.system
def test_an_adapter_shows_exactly_the_files_that_it_was_trained_on(tmp_path: Path) -> None:
    materials.write_model(tmp_path / "model")
    base = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "model")
    model = peft.get_peft_model(base, peft.LoraConfig(target_modules="all-linear"))
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=1e-2)
    trained = set()
    for marker in "CCPA":
        materials.write_records(tmp_path / "notes.jsonl", marker)
        record = json.loads((tmp_path / "notes.jsonl").read_text().splitlines()[0])
        ids = torch.tensor([list(f"{record['prompt']}:{record['completion']}".encode())])
        model(input_ids=ids, labels=ids).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        trained.add(marker)
        model.save_pretrained(tmp_path / "adapter")
        assert materials.markers_in(materials.read_adapter(tmp_path / "adapter")) == trained


@pytest.mark.system
@pytest.mark.timeout(900)
def test_the_fixed_scenarios_keep_all_invariants(tmp_path: Path) -> None:
    """In one command, so that they share its imports and wait side by side."""
    scripts = sorted(str(path) for path in (HERE / "fixed").glob("*.toml"))
    results = tmp_path / "results.jsonl"
    options = ["--jobs", "4", "--out", str(tmp_path), "--results", str(results)]
    argv = [sys.executable, "-m", "tests.scenarios", *scripts, *options]
    ended = subprocess.run(argv, cwd=HERE.parents[1], capture_output=True, text=True, check=False)
    if "cannot create network and mount namespaces" in ended.stderr:
        unavailable("needs network and mount namespaces")
    assert ended.returncode == 0, ended.stdout + ended.stderr
    checks = {result["name"]: set(result["checks"]) for result in map(json.loads, results.read_text().splitlines())}
    assert checks["pool"] >= {"full disk", "one process"}
    assert checks["deltas"] >= {"streamed deltas"}
    assert "rewards" in checks
    assert checks["private"] >= {"late member"}
    assert checks["replicas"] >= {"full disk", "one process"}
    assert "streamed deltas" not in checks["replicas"]
