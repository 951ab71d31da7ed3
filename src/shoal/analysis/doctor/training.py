"""``shoal doctor --train``: fine-tunes a small generated model with the defaults, and again plainly on the CPU."""

from __future__ import annotations

import getpass
import json
import os
import platform
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from importlib import metadata
from pathlib import Path

import torch

from shoal.analysis.doctor.devices import Machine, check_devices
from shoal.analysis.doctor.finding import Finding, fail, ok, warn
from shoal.analysis.report.memory import TOLERANCE, peak_memory
from shoal.data.tokenizer import save_bytes
from shoal.devices.hardware import CHOICE
from shoal.models import hugging_face
from shoal.planners.memory.overhead import CONTEXT_BYTES, TORCH_BYTES
from shoal.preparation.precision import own_precision
from shoal.preparation.prepare import read
from shoal.processes.logs import read_events
from shoal.runtime.worker import RunFolder
from shoal.utils.imports import module_command
from shoal.utils.installation import full_version
from shoal.utils.system import own_group
from shoal.utils.text import size

SIZES = {
    "num_hidden_layers": 6,
    "hidden_size": 512,
    "intermediate_size": 1536,
    "num_attention_heads": 8,
    "num_key_value_heads": 2,
}
"""Of a Llama with 18 million parameters, which is just enough to be planned like a published model."""
STEPS = 10
RECORDS = 96
DEADLINE_S = 900.0
TOLERANCES = {"float32": 1e-3, "float16": 1e-2, "bfloat16": 3e-2}
"""Precision → the largest relative difference of a step's loss from that on the CPU."""
_PLAIN = ("--set", "run.precision=float32", "--set", "model.kernels=plain")
_LIBRARIES = ("transformers", "peft", "bitsandbytes")
_ISSUE = "please paste this report into an issue"
WORKSPACE_BYTES = 100e6
"""The part of a GPU's context that torch counts in its peak."""
_PATH_OR_ADDRESS = re.compile(
    r"(?:\b[A-Za-z]:|~|\B)[\\/](?:[^\\/'\"\n]+[\\/])+[^\s'\"]*"
    r"|\b\d{1,3}(?:\.\d{1,3}){3}\b"
    r"|(?<![\w:])(?:[0-9a-f]{0,4}:){2,7}[0-9a-f]+\b"
)


class TrialFailed(Exception):
    """A run has not finished; the message says why."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Trial:
    """A finished run. `notes` are about its fallbacks. Its bytes exclude torch itself and a GPU's context."""

    losses: Sequence[float]
    notes: Sequence[str]
    precision: str
    tokens_per_s: float
    peak_bytes: float
    planned_bytes: float


def check_training() -> Iterator[Finding]:
    """Findings that name no path, address, user or host.

    Raises:
        UserError: transformers is not installed.
    """
    for finding in _findings():
        yield replace(finding, text=anonymous(finding.text), mend=finding.mend.replace(sys.executable, "python"))


def anonymous(text: str) -> str:
    text = _PATH_OR_ADDRESS.sub("…", text)
    names = [platform.node()]
    with suppress(KeyError, OSError, ImportError):  # the user has no name
        names.append(getpass.getuser())
    for name in filter(None, names):
        text = re.sub(rf"\b{re.escape(name)}\b", "…", text)
    return text


def _findings() -> Iterator[Finding]:
    versions = [f"shoal {full_version()}", f"Python {platform.python_version()}"]
    for library in _LIBRARIES:
        with suppress(metadata.PackageNotFoundError):
            versions.append(f"{library} {metadata.version(library)}")
    yield ok("versions", f"{', '.join(versions)}, {platform.system()} on {platform.machine()}")
    with tempfile.TemporaryDirectory(prefix="shoal-doctor-", ignore_cleanup_errors=True) as name:
        folder = Path(name)
        _write_inputs(folder)
        try:
            trial = _train(folder, "own", (), {})
            reference = _train(folder, "plain", _PLAIN, {CHOICE: "cpu"})
        except TrialFailed as error:
            findings = [fail("training", str(error), _ISSUE)]
        else:
            findings = [*compare(trial, reference)]
    yield from check_devices(Machine.here())  # only now, since its self-test keeps some of a GPU's memory
    yield from findings


def compare(trial: Trial, reference: Trial) -> Iterator[Finding]:
    """The findings about a `trial`, given a `reference` run on the CPU."""
    first, *_, last = trial.losses
    text = f"loss {first:.3f} to {last:.3f} in {len(trial.losses)} steps, {trial.tokens_per_s:,.0f} tokens/s"
    yield ok("training", f"{text} in {trial.precision}") if last < first else fail("training", text, _ISSUE)
    for note in trial.notes:
        yield warn("training", note, _ISSUE)
    errors = [abs(own / expected - 1) for own, expected in zip(trial.losses, reference.losses, strict=True)]
    text = f"within {max(errors):.2%} of plain float32 on the CPU"
    is_close = all(error <= TOLERANCES[trial.precision] for error in errors)
    yield ok("losses", text) if is_close else fail("losses", f"only {text}", f"{_ISSUE}; {CHOICE}=cpu avoids a GPU")
    text = f"{size(trial.peak_bytes)} used, {size(trial.planned_bytes)} planned"
    fits = trial.peak_bytes <= (1 + TOLERANCE) * trial.planned_bytes
    yield ok("plan", text) if fits else warn("plan", text, _ISSUE)


def _write_inputs(folder: Path) -> None:
    with torch.random.fork_rng(devices=[]), hugging_face.quiet():
        torch.default_generator.manual_seed(0)
        model = hugging_face.causal("llama", 256, 512, **SIZES)
        with hugging_face.without_progress_bars():
            model.to(torch.bfloat16).save_pretrained(folder / "model")  # type: ignore[operator]
    save_bytes(folder / "model")
    records = (
        {"prompt": f"Count from {n} to {n + 5 + n % 9}.", "completion": " ".join(map(str, range(n, n + 6 + n % 9)))}
        for n in range(100, 100 + RECORDS)
    )
    (folder / "data.jsonl").write_text("".join(f"{json.dumps(record)}\n" for record in records), encoding="utf-8")


def _train(folder: Path, name: str, options: Sequence[str], environment: Mapping[str, str]) -> Trial:
    settings = (f"name={name}", "run.log_every=1", "run.sample=0", "run.eval_every=0", "model.adapt.name=lora")
    command = module_command("shoal", "finetune", "model", "data.jsonl", "--steps", str(STEPS), "--json")
    command += ["--workers", "1", *options, *(word for setting in settings for word in ("--set", setting))]
    variables = {**os.environ, **environment, "XDG_CACHE_HOME": str(folder / "cache")}
    try:
        ended = subprocess.run(
            command, cwd=folder, env=variables, capture_output=True, timeout=DEADLINE_S, check=False, **own_group()
        )
    except subprocess.TimeoutExpired:
        raise TrialFailed(f"it has not finished within {DEADLINE_S:g} s") from None
    if ended.returncode:
        last_lines = ended.stderr.decode(errors="replace").strip().splitlines()[-1:]
        raise TrialFailed(f"it ended with status {ended.returncode}: {''.join(last_lines)}")
    reports = [json.loads(line) for line in ended.stdout.splitlines() if line.startswith(b"{")]
    steps = {report["step"]: report for report in reports if report["kind"] == "step"}
    prepared = read(RunFolder(folder / "runs" / name / "1"))
    (peer,) = prepared.workers
    on_cpu = prepared.cluster.device(peer).kind == "cpu"
    return Trial(
        losses=[float(steps[step]["loss"] or "nan") for step in sorted(steps)],
        notes=[report["text"] for report in reports if report["kind"] in ("note", "replanned")],
        precision=own_precision(prepared.job, prepared.cluster),
        tokens_per_s=steps[STEPS]["tokens_per_s"] or 0.0,
        peak_bytes=peak_memory({peer: read_events(prepared.folder.events(peer))}).get(peer, 0),
        planned_bytes=prepared.plan.planned_bytes(peer) - (TORCH_BYTES if on_cpu else CONTEXT_BYTES - WORKSPACE_BYTES),
    )
