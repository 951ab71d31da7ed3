"""Installation hints can be pasted into a shell, and change the environment that printed them."""

import shlex
import sys
import tomllib
from importlib import metadata
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
from packaging.requirements import Requirement

from shoal.devices import hardware
from shoal.errors import Notice
from shoal.job import published
from shoal.preparation.prepare import prepare
from shoal.utils import installation, system
from shoal.utils.installation import install_command, pip_command

ROOT = Path(__file__).parents[2]


def in_python(monkeypatch, minor):
    python = SimpleNamespace(executable=sys.executable, version_info=SimpleNamespace(minor=minor))
    monkeypatch.setattr(installation, "sys", python)


@pytest.mark.parametrize("extra", ["privacy", "ray"])
def test_an_extra_without_a_build_names_the_python_that_has_one(monkeypatch, extra):
    in_python(monkeypatch, 15)
    assert f"the {extra} extra in Python 3.14" in install_command(extra)
    assert "pip install" in install_command("spark")


def test_a_hint_names_the_requirements_of_its_extra(monkeypatch):
    in_python(monkeypatch, 14)
    monkeypatch.setenv("PATH", "")
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    for extra, requirements in extras.items():
        words = shlex.split(install_command(extra))
        assert words[:4] == [sys.executable, "-m", "pip", "install"]
        for_all_platforms = {each for each in map(Requirement, requirements) if each.marker is None}
        assert {*map(Requirement, words[4:])} == for_all_platforms


def test_an_activated_environment_needs_no_path(monkeypatch):
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent))
    assert pip_command("install", "a>=1") == 'python -m pip install "a>=1"'


def test_an_environment_without_pip_is_changed_with_uv(monkeypatch):
    monkeypatch.setattr(installation, "find_spec", lambda name: None)
    assert shlex.split(pip_command("install", "a")) == ["uv", "pip", "install", "--python", sys.executable, "a"]


def test_a_command_for_windows_does_not_begin_with_a_quoted_path(monkeypatch):
    monkeypatch.setattr(system, "IS_WINDOWS", True)
    monkeypatch.setattr(sys, "executable", r"C:\My Files\python.exe")
    assert pip_command("install", "a>=1") == r'py -m pip --python "C:\My Files\python.exe" install "a>=1"'


def test_a_clone_that_is_not_installed_is_named_by_its_path(monkeypatch):
    monkeypatch.setattr(metadata, "requires", mock.Mock(side_effect=metadata.PackageNotFoundError))
    assert install_command("hf").endswith(f'install "{ROOT}[hf]"')


def test_a_torch_without_cuda_is_reported_before_the_download(tmp_path, monkeypatch):
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setattr(hardware, "has_nvidia_driver", lambda: True)
    monkeypatch.setattr(hardware, "torch_build", lambda: None)
    monkeypatch.setattr(published, "pinned", mock.Mock(side_effect=KeyboardInterrupt))
    (tmp_path / "job.toml").write_text('model.pretrained = "owner/model"')
    with pytest.warns(Notice, match='pip uninstall "torch"'), pytest.raises(KeyboardInterrupt):
        prepare(tmp_path / "job.toml", runs=tmp_path)


def test_the_extras_of_the_guides_read_datasets_on_the_hub_and_serve():
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    assert '".[hf,open]"' in (ROOT / "README.md").read_text(encoding="utf-8")
    assert {*extras["datasets"], *extras["parquet"], *extras["serve"]} <= {*extras["hf"], *extras["open"]}
