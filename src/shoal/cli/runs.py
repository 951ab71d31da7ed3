"""``shoal replay``, ``export``, ``compare`` and ``report``: commands on an existing run."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from shoal.cli.commands import app
from shoal.cli.options import AsJson, CheckpointStep, Run, RunOrRuns
from shoal.utils.signals import StopSignals, unwinding_on_signals
from shoal.utils.system import command_line
from shoal.utils.terminal import echo
from shoal.utils.text import plural, to_json
from shoal.utils.waiting import waiting

if TYPE_CHECKING:
    from shoal.inference.exporting import ExportResult
    from shoal.runtime.worker import RunFolder
    from shoal.simulation.jobs import Recording

REPLAY_EXAMPLES = "\b\nExample:\n  shoal replay runs/job/1"
EXPORT_EXAMPLES = """\
\b
Examples:
  shoal export runs/job/1                           the best checkpoint, into runs/job/1/export
  shoal export runs/job/1 --step 100 --out trained
  shoal export runs/job/1 --layout huggingface      for from_pretrained
  shoal export runs/job/1 --merge                   the base model with the adapter merged in
  shoal export runs/job/1 --gguf                    the same, also for llama.cpp and Ollama
  shoal export runs/job/1 --push anna/bookings      also to a private repository on the Hugging Face Hub
"""
COMPARE_EXAMPLES = """\
\b
Examples:
  shoal compare runs/job-virtual/1 runs/job/1    a simulation and the real run
  shoal compare runs/job/1 runs/job/2            two configurations
"""
REPORT_EXAMPLES = """\
\b
Examples:
  shoal report runs/job/1                   into runs/job/1/report.html
  shoal report runs/job --out newest.html   the job's newest run
"""


@app.command(epilog=REPLAY_EXAMPLES, short_help="Replay a run and check that it is bitwise identical.")
def replay(
    run: Run,
    as_json: AsJson = False,
) -> None:
    """Replay a run in simulation, with its recorded message order, and check that every loss is bitwise identical.

    Works on runs that failed or were killed, up to the last logged step. Another version of Shoal than the run's may
    compute other bits.
    """
    from shoal.analysis.report import Live, Progress
    from shoal.preparation.prepare import read
    from shoal.processes.logs import last_session, last_versions, read_events
    from shoal.processes.messages import failure
    from shoal.runtime.worker import RunFolder
    from shoal.simulation.jobs import Recording
    from shoal.simulation.jobs import replay as run_again
    from shoal.utils.console import Console

    prepared = read(RunFolder(run))
    logs = {peer: read_events(prepared.folder.events(peer)) for peer in prepared.plan.peers}
    recording = Recording(
        job=prepared.job,
        cluster=prepared.cluster,
        plan=prepared.plan,
        events=last_session(logs),
        folder=prepared.folder,
        versions=last_versions(logs),
    )
    progress, console = Progress(), Console()
    shown = Live(progress, console) if console.is_terminal and not as_json else contextlib.nullcontext()
    with StopSignals(patience=1) as signals, shown:
        found = run_again(recording, tell=progress, should_stop=lambda: signals.asked)
    ending = _ending(prepared.folder, recording)
    compared = f"{plural(found.steps, 'step')} of {plural(found.workers, 'worker')}"
    if as_json:
        difference = None if found.difference is None else str(found.difference)
        line: dict[str, Any] = {"equal": found.equal, "steps": found.steps, "workers": found.workers}
        echo(json.dumps({**line, "difference": difference, "run_ended": ending}))
    elif found.difference is None:
        echo(f"replayed {compared}: losses and parameters equal to the bit")
    else:
        echo(f"replayed {compared}; the first difference: {found.difference}")
    if ending and not as_json:
        echo(f"the original run failed: {'; '.join(ending)}")
    if found.error is not None and not found.equal:
        why = failure("the replay", found.error)
        echo(f"shoal: {why.peer} ended early: {why.text}", err=True)
    if signals.first is not None:
        raise typer.Exit(128 + signals.first)
    raise typer.Exit(0 if found.equal else 1)


def _ending(folder: RunFolder, recording: Recording) -> list[str]:
    """A run's failures, from its summary or, if its launcher died too, from the workers' logs."""
    try:
        failures = json.loads(folder.summary.read_text(encoding="utf-8"))["failures"]
        return [f"{failure['peer']}: {failure['text']}" for failure in failures]
    except OSError, ValueError, KeyError, TypeError:
        return [f"{event.peer}: {', '.join(f'{k} {v}' for k, v in event.fields.items())}" for event in recording.losses]


@app.command(epilog=EXPORT_EXAMPLES, short_help="Export the trained model or adapter.")
def export(
    run: Run,
    out: Annotated[
        Path | None, typer.Option("--out", help="Folder to write (default: RUN/export, or RUN/gguf).")
    ] = None,
    step: CheckpointStep = None,
    peer: Annotated[str | None, typer.Option("--peer", help="Export this worker's copy (default: the mean).")] = None,
    layout: Annotated[
        str | None,
        typer.Option(
            "--layout",
            help="plain or huggingface (default: huggingface for pretrained or adapted models, else plain).",
            autocompletion=lambda: ["plain", "huggingface"],
        ),
    ] = None,
    merge: Annotated[
        bool | None,
        typer.Option(
            "--merge/--no-merge", help="Merge the trained adapter into the base model (default: only a classifier's)."
        ),
    ] = None,
    gguf: Annotated[
        bool, typer.Option("--gguf", help="Write the whole model, with a GGUF file and an Ollama Modelfile.")
    ] = False,
    dtype: Annotated[
        str | None,
        typer.Option(
            "--dtype",
            help="float32, bfloat16 or float16, for a whole Hugging Face model (default: as the pretrained one, or"
            " float32 if rounding would undo much of the training).",
            autocompletion=lambda: ["float32", "bfloat16", "float16"],
        ),
    ] = None,
    force: Annotated[bool, typer.Option("--force", help="Overwrite existing files, also in the repository.")] = False,
    push: Annotated[
        str | None,
        typer.Option("--push", metavar="USER/NAME", help="Upload it to this repository on the Hugging Face Hub too."),
    ] = None,
    public: Annotated[
        bool, typer.Option("--public", help="With --push: create or accept a public repository (default: private).")
    ] = False,
    licence: Annotated[
        str | None,
        typer.Option(
            "--licence",
            "--license",
            metavar="NAME",
            help="For the model card, such as apache-2.0 (default: that of the pretrained model, if any).",
        ),
    ] = None,
    check: Annotated[
        bool, typer.Option("--check/--no-check", help="Load the export, and compare it with the trained model.")
    ] = True,
    as_json: AsJson = False,
) -> None:
    """Export a run's trained model, averaged over its workers and assembled from all pipeline stages.

    It takes the checkpoint that did best on held-out data, or the last one if the run kept no best one.

    The plain layout is one safetensors file with the keys of the model's state_dict, for safetensors.torch.load_file.
    The huggingface layout is a folder for from_pretrained, with the tokenizer or image processor and the chat template
    of training; for a LoRA run it holds only the peft adapter, unless --merge is given. Loading needs no Shoal.
    """
    from shoal.inference.exporting import export_run

    with unwinding_on_signals(), waiting("writing the model", silent=as_json):
        result = export_run(
            run,
            out=out,
            step=step,
            peer=peer,
            layout=layout,
            merge=merge,
            gguf=gguf,
            dtype=dtype,
            force=force,
            push=push,
            public=public,
            licence=licence,
            check=check,
        )
    echo(to_json(_export_json(result)) if as_json else "\n".join(_export_lines(result)))


def _export_json(result: ExportResult) -> dict[str, Any]:
    fields: dict[str, Any] = {
        "path": str(result.path),
        "step": result.step,
        "peers": result.peers,
        "parameters": result.parameters,
    }
    optional = {"gguf": result.gguf, "modelfile": result.modelfile}
    if result.check is not None:
        fields["check"] = {"passed": result.check.passed, **asdict(result.check)}
    if result.url is not None:
        fields |= {"url": result.url, "private": result.is_private}
    return fields | {name: str(value) for name, value in optional.items() if value is not None}


def _export_lines(result: ExportResult) -> Iterator[str]:
    content = plural(result.parameters, "parameter")
    if result.is_adapter:
        content = f"the adapter for a model of {content}"
    origin = f"of {', '.join(result.peers)}"
    if len(result.peers) > 1:
        origin = f"{'from' if result.is_assembled else 'the mean of'} {len(result.peers)} workers"
    yield f"wrote {result.path}: {content} after {plural(result.step, 'step')}, {origin}"
    if (check := result.check) is not None and check.passed:
        if check.obstacle:
            yield f"checked its tensors and settings, but not its loss: {check.obstacle}"
        else:
            losses = f"{check.exported_loss:.4f}, and the trained model's {check.trained_loss:.4f}"
            yield f"checked it on {plural(check.samples, 'sample')}: its loss is {losses}"
    if result.gguf is not None:
        yield f"  {command_line(['llama-cli', '-m', str(result.gguf)])}"
        yield f"  {command_line(['ollama', 'create', 'NAME', '-f', str(result.modelfile)])}"
    if result.url is not None:
        yield f"pushed it to {result.url}, which is {'private' if result.is_private else 'public'}"


@app.command(epilog=COMPARE_EXAMPLES, short_help="Compare two runs side by side.")
def compare(
    a: RunOrRuns,
    b: RunOrRuns,
    as_json: AsJson = False,
) -> None:
    """Compare two real or simulated runs: losses, step times, traffic, and time spent computing and communicating.

    Also works on failed, killed and active runs, as far as their logs reach.
    """
    from shoal.analysis.report.compare import compare as side_by_side
    from shoal.analysis.report.measured import run_folder, summarise
    from shoal.analysis.report.side_by_side import show
    from shoal.utils.console import Console

    folders = [run_folder(a), run_folder(b)]
    with waiting("reading the logs", silent=as_json):
        found = side_by_side(*map(summarise, folders))
    if as_json:
        echo(to_json(found.to_json()))
    else:
        show(found, Console())


@app.command(epilog=REPORT_EXAMPLES, short_help="Write a self-contained HTML report of a run.")
def report(
    run: RunOrRuns,
    out: Annotated[
        Path | None, typer.Option("--out", metavar="FILE", help="File to write (default: RUN/report.html).")
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Write an HTML report of a run: losses, step times, waiting between workers, links, workers and events.

    The file is self-contained and opens offline. It names no machine, user or absolute path. Also works on failed,
    killed and active runs, as far as their logs reach.
    """
    from shoal.analysis.report.measured import run_folder
    from shoal.analysis.report.page.document import write_page

    folder = run_folder(run)
    with waiting("reading the logs", silent=as_json):
        page = write_page(folder, out)
    echo(json.dumps({"path": str(page)}) if as_json else f"wrote {page}: open it in a browser")
