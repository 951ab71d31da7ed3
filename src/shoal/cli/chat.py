"""``shoal chat``: talk to the model of a run."""

from __future__ import annotations

import json
import math
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from shoal.cli.commands import app
from shoal.cli.options import AskedPeer, CheckpointStep, Exact, RunOrRuns, Stages
from shoal.errors import ShoalError, UserError
from shoal.launcher.model_source import model_source
from shoal.utils.terminal import echo
from shoal.utils.waiting import waiting

if TYPE_CHECKING:
    from shoal.cli.conversation import Partner

EXAMPLES = """\
\b
Examples:
  shoal chat runs/job                              a conversation
  shoal chat runs/job "What is a shoal?" --compare
  cat question.txt | shoal chat runs/job --json
  shoal chat runs/pets cat.jpg                     a classifier's labels
"""
MOST_BYTES = 1 << 22
"""Size of a prompt from a pipe, and of a file of tools."""
INTERRUPTED = 130
RESET = "/reset"


@app.command(epilog=EXAMPLES, short_help="Talk to a run's model, here or through its stages.")
def chat(
    run: RunOrRuns,
    prompt: Annotated[
        str | None, typer.Argument(metavar="[PROMPT]", help="One prompt (default: standard input, or a conversation).")
    ] = None,
    system: Annotated[
        str | None,
        typer.Option("--system", metavar="TEXT", help='The system prompt, or "" for none (default: as in training).'),
    ] = None,
    max_tokens: Annotated[
        int | None,
        typer.Option("--max-tokens", min=1, help="The longest answer (default: 1,024, or more as in training)."),
    ] = None,
    tools: Annotated[
        Path | None, typer.Option("--tools", metavar="FILE", help="A JSON list of the tools that the model may call.")
    ] = None,
    temperature: Annotated[
        float, typer.Option("--temperature", min=0.0, help="Randomness; 0 always takes the most likely token.")
    ] = 0.0,
    seed: Annotated[int, typer.Option("--seed", min=0, max=2**62, help="Seeds a temperature above 0.")] = 0,
    base: Annotated[bool, typer.Option("--base", help="Ask the model as it was before training.")] = False,
    compare: Annotated[bool, typer.Option("--compare", help="Ask both the base model and the trained one.")] = False,
    raw: Annotated[bool, typer.Option("--raw", help="Continue the text, without the chat template.")] = False,
    exact: Exact = False,
    stages: Stages = None,
    step: CheckpointStep = None,
    peer: AskedPeer = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON line per answer.")] = False,
) -> None:
    """Stream the answers of a run's model, with prompts rendered as in training. A classifier prints its labels.

    A model that was trained on raw text and has no chat template continues the prompt, up to an end of text.

    While a run in stages is active on this machine, its workers answer between two steps, and no machine holds more
    than its own layers. `shoal host --serve` keeps them up after the last step.

    In a conversation, Ctrl-C stops an answer, /reset forgets the history, and Ctrl-D quits. After a tool call, type
    its result. Reasoning goes to standard error.
    """
    if not math.isfinite(temperature):
        raise UserError("must be a finite number", key="--temperature", value=temperature, hint="write 0.7")
    if prompt is None and not sys.stdin.isatty():
        prompt = _piped()
    if prompt is not None and not prompt.strip():
        raise UserError("the prompt is empty", key="PROMPT", hint='write one: shoal chat RUN "What is a shoal?"')
    schemas = None if tools is None else _read_tools(tools)
    with model_source(run, step=step, peer=peer, stages=stages, silent=as_json) as source:
        from shoal.cli import conversation

        models = ("base", "trained") if compare else ("base",) if base else ("trained",)
        settings = conversation.Settings(
            system=system,
            max_tokens=max_tokens,
            temperature=temperature,
            seed=seed,
            models=models,
            raw=raw,
            exact=exact,
            tools=schemas,
            as_json=as_json,
        )
        with waiting("loading the model", silent=as_json):
            partner = conversation.partner(source, settings)
        if prompt is None:
            _converse(partner)
        elif not partner.respond(prompt):
            raise typer.Exit(INTERRUPTED)


def _read_tools(file: Path) -> list[dict[str, Any]]:
    hint = 'write [{"type": "function", "function": {"name": "…", "parameters": {…}}}]'
    try:
        with file.expanduser().open("rb") as content:
            tools = json.loads(content.read(MOST_BYTES))
    except OSError as error:
        raise UserError(f"cannot be read ({error.strerror})", key="--tools", value=str(file)) from error
    except (ValueError, RecursionError) as error:
        problem = f"it is not JSON of at most {MOST_BYTES >> 20} MiB ({error})"
        raise UserError(problem, key="--tools", value=str(file), hint=hint) from error
    if not isinstance(tools, list) or not all(isinstance(t, dict) and {"name", "function"} & {*t} for t in tools):
        raise UserError("it is not a list of tools", key="--tools", value=str(file), hint=hint)
    return tools


def _piped() -> str:
    """Standard input as text, however an editor has saved it."""
    content = sys.stdin.buffer.read(MOST_BYTES + 1)
    if len(content) > MOST_BYTES:
        raise UserError(f"the prompt is larger than {MOST_BYTES >> 20} MiB", key="PROMPT", hint="shorten it")
    try:
        text = content.decode("utf-16" if content.startswith((b"\xff\xfe", b"\xfe\xff")) else "utf-8-sig")
    except UnicodeError:
        raise UserError("standard input is not UTF-8 text", key="PROMPT", hint="convert it with iconv") from None
    return text.replace("\r\n", "\n").rstrip("\n")


def _converse(partner: Partner) -> None:
    if partner.continues:
        echo("The model continues each text that you type. Ctrl-C stops it, Ctrl-D quits.", err=True)
    else:
        echo(f"Ctrl-C stops an answer, {RESET} forgets the history, Ctrl-D quits.", err=True)
    for line in _typed():
        if line.strip() == RESET:
            partner.reset()
        elif line.strip():
            try:
                partner.respond(line)
            except ShoalError as error:  # the next prompt may work, for example once a member has returned
                partner.note(str(error))


def _typed() -> Iterator[str]:
    with suppress(ImportError):
        import readline  # noqa: F401 - gives `input` line editing and a history

    with suppress(EOFError, KeyboardInterrupt):
        while True:
            if sys.stdout.isatty():
                yield input("> ")
            else:
                echo("> ", nl=False, err=True)
                yield input()
    echo(err=True)
