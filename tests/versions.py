"""Test Shoal with the versions that users get: the newest, and the lowest that it declares.

    make versions
    make versions ARGS="--only lowest --envs ~/shoal-envs"

Each environment gets its packages first, as a user's would have them. Shoal's wheel must then install without changing
torch. It must fine-tune a published model, chat and train a pipeline without stray output, pass the tests with the
marker ``smoke``, and share a pool with this Python.

One more environment has the libraries that most of unsloth's notebooks pin. It gets only the extra ``open``, which must
change none of those, and runs the scripts that use `shoal.share`.

This needs micromamba, mamba or conda. The environments are kept for the next time; they take about 10 GB.
"""

# ruff: noqa: T201
from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO

from shoal.analysis.doctor.devices import NEWEST_TESTED_TORCH, OLDEST_TORCH

ROOT = Path(__file__).resolve().parent.parent
EXTRAS = ("hf", "open")
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
PROGRESS = re.compile(
    r".* \(\d[\d.: ]*(s|min)?[\d. s]*\)|(downloading|asking the Hub for|reading|checking|planning|loading) .*|"
    r"shoal: the answer was cut off .*|"
)
"""The lines that a command may write to standard error."""
NOTEBOOK_PINS = ("transformers==4.56.2", "trl==0.22.2", "datasets==4.3.0", "peft==0.17.1")
SCRIPT_TESTS = ("tests/api/test_sharing.py", "-m", "system", "-k", "test_a_loop or trainer")
TEST_TOOLS = ("pytest", "pytest-timeout", "pytest-xdist", "hypothesis")
DEADLINE_S = 1800
"""For each command."""
OWN_PACKAGES_ONLY = {key: value for key, value in os.environ.items() if key != "PYTHONPATH"} | {
    "PYTHONDONTWRITEBYTECODE": "",  # nothing is precompiled
    "PYTHONNOUSERSITE": "1",
}


class CheckFailed(Exception):
    pass


@dataclass(frozen=True, kw_only=True)
class Versions:
    """An environment. Its Python comes from conda-forge.

    Args:
        torch: its release; None for the newest that pip finds.
        packages: installed before Shoal.
        only_shares: they are too old for all but `shoal.share`.
    """

    python: str
    torch: str | None = None
    packages: tuple[str, ...] = ()
    only_shares: bool = False


def lowest_bounds() -> tuple[str, ...]:
    """The last patch of each lowest release."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    declared = project["dependencies"] + [each for extra in EXTRAS for each in project["optional-dependencies"][extra]]
    return tuple(re.sub(r">=([\d.]+)", r"==\1.*", each) for each in declared if not each.startswith("torch>"))


OLDEST, NEWEST = (f"{major}.{minor}" for major, minor in (OLDEST_TORCH, NEWEST_TESTED_TORCH))
ENVIRONMENTS = {
    "newest": Versions(python="3.15"),
    "lowest": Versions(python="3.14", torch=OLDEST, packages=lowest_bounds()),
    "notebooks": Versions(python="3.14", torch=OLDEST, packages=NOTEBOOK_PINS, only_shares=True),
}


def run(
    *command: object, cwd: Path = ROOT, capture: bool = False, stderr: IO[str] | None = None, **variables: str
) -> str:
    words = [str(word) for word in command]
    stdout = subprocess.PIPE if capture else None
    try:
        done = subprocess.run(
            words,
            cwd=cwd,
            env=OWN_PACKAGES_ONLY | variables,
            stdout=stdout,
            stderr=stderr,
            text=True,
            timeout=DEADLINE_S,
            check=True,
        )
    except subprocess.SubprocessError as error:
        raise CheckFailed(str(error)) from None
    return (done.stdout or "").strip()


def install(python: Path, *arguments: object) -> None:
    run(python, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--no-compile", *arguments)


def program(*names: str) -> str:
    """The first of `names` on the PATH."""
    found = next(filter(None, map(shutil.which, names)), None)
    if found is None:
        raise CheckFailed(f"needs {' or '.join(names)} on the PATH")
    return found


def provide(versions: Versions, folder: Path) -> Path:
    """Create the environment in `folder` unless it exists, and return its Python."""
    python = folder / "bin" / "python"
    if not python.exists():
        packages = [f"python={versions.python}", "pip"]
        if versions.torch == OLDEST:  # a small CPU build, which conda-forge lacks for the newest
            packages.append(f"pytorch-cpu={versions.torch}")
        channel = "--override-channels", "--channel", "conda-forge"
        run(program("micromamba", "mamba", "conda"), "create", "--quiet", "--yes", "-p", folder, *channel, *packages)
    install(python, *(versions.packages if versions.torch else ("--upgrade", "torch")))
    return python


def check_commands(shoal: Path) -> None:
    """Nothing but progress may appear on standard error or in a worker's log."""
    example = ROOT / "examples" / "finetune"
    brief = ("--steps=2", "--set=batch.size=2", "--set=run.eval_batches=1", "--set=run.sample=0", "--set=run.threads=1")
    commands = (
        ("finetune", MODEL, example / "bookings.jsonl", *brief),
        ("chat", "runs/bookings", "A table for two", "--max-tokens=4"),
        ("train", example / "job.toml", *brief),
    )
    with tempfile.TemporaryDirectory() as scratch:
        errors = Path(scratch, "errors.log")
        for words in commands:
            try:
                with errors.open("w") as file:
                    run(shoal, *words, cwd=Path(scratch), stderr=file)
            finally:
                lines = [line for log in Path(scratch).rglob("*.log") for line in log.read_text().splitlines()]
                stray = [line for line in lines if not PROGRESS.fullmatch(line)]
                print(*stray, sep="\n", file=sys.stderr)
            if stray:
                raise CheckFailed(f"shoal {words[0]} has stray output")


def installed(python: Path, package: str) -> str:
    return run(python, "-c", f"import importlib.metadata as m; print(m.version({package!r}))", capture=True)


def install_beside(python: Path, kept: Sequence[str], wheel: Path, extras: Sequence[str], *more: str) -> None:
    """Install `wheel`, which must not replace the packages `kept`."""
    before = {package: installed(python, package) for package in kept}
    install(python, "--force-reinstall", "--no-deps", wheel)  # an earlier wheel has the same version
    install(python, f"{wheel}[{','.join(extras)}]", *more)
    for package, version in before.items():
        if (after := installed(python, package)) != version:
            raise CheckFailed(f"installing Shoal replaced {package} {version} with {after}")


def check_scripts(python: Path, wheel: Path, pytest_arguments: list[str]) -> None:
    install_beside(python, ["torch", *(pin.partition("=")[0] for pin in NOTEBOOK_PINS)], wheel, ["open"])
    run(sys.executable, "-m", "pytest", *SCRIPT_TESTS, *pytest_arguments, SHOAL_OTHER_PYTHON=str(python), CI="true")


def check_all(python: Path, wheel: Path, pytest_arguments: list[str]) -> None:
    install_beside(python, ["torch"], wheel, EXTRAS, *TEST_TOOLS)
    check_commands(python.with_name("shoal"))
    files = [file for file in sorted((ROOT / "tests").rglob("test_*.py")) if b"mark.smoke" in file.read_bytes()]
    run(python, "-m", "pytest", "-p", "no:cacheprovider", "-m", "smoke and not slow", *files, *pytest_arguments)
    run(sys.executable, "-m", "pytest", "tests/cli/test_mixed_torch.py", SHOAL_OTHER_PYTHON=str(python))


def check(versions: Versions, folder: Path, wheel: Path, pytest_arguments: list[str]) -> str:
    """Returns the versions that passed.

    Raises:
        CheckFailed: a step failed.
    """
    python = provide(versions, folder)
    torch = installed(python, "torch")
    if not torch.startswith(f"{versions.torch or NEWEST}."):
        raise CheckFailed(f"{folder} has torch {torch}; delete it, or update NEWEST_TESTED_TORCH")
    check_installed = check_scripts if versions.only_shares else check_all
    check_installed(python, wheel, pytest_arguments)
    return f"{run(python, '--version', capture=True)} and torch {torch}"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=ENVIRONMENTS, help="check only this environment")
    parser.add_argument("--envs", type=Path, default=ROOT / ".venv" / "versions", help="folder for the environments")
    arguments, pytest_arguments = parser.parse_known_args()
    results = dict[str, str]()
    with tempfile.TemporaryDirectory() as dist:
        run(sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "--wheel-dir", dist, ROOT)
        (wheel,) = Path(dist).glob("*.whl")
        for name in [arguments.only] if arguments.only else ENVIRONMENTS:
            print(f"== {name}", flush=True)
            try:
                folder = arguments.envs.expanduser().resolve() / name
                results[name] = f"passed with {check(ENVIRONMENTS[name], folder, wheel, pytest_arguments)}"
            except CheckFailed as error:
                results[name] = f"FAILED: {error}"
    print("\n".join(f"{name}: {result}" for name, result in results.items()))
    return int(any(result.startswith("FAILED") for result in results.values()))


if __name__ == "__main__":
    sys.exit(main())
