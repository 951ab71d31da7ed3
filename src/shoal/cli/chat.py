"""``shoal chat``: talk to the model of a run."""

from __future__ import annotations

import math
import shlex
import sys
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, Annotated

import typer

from shoal.cli.options import RunOrRuns
from shoal.cli.waiting import starting, waiting
from shoal.errors import ShoalError, UserError

if TYPE_CHECKING:
    from shoal.cli.conversation import Partner
    from shoal.runtime.launch.answering import Answerer, LocalModel
    from shoal.runtime.launch.forkserver import ForkServer
    from shoal.runtime.launch.preparation.prepare import Prepared

EXAMPLES = """\
\b
Examples:
  shoal chat runs/job                              a conversation
  shoal chat runs/job "What is a shoal?" --compare
  cat question.txt | shoal chat runs/job --json
  shoal chat runs/pets cat.jpg                     a classifier's labels
"""
MOST_BYTES = 1 << 22
"""Size of a prompt from a pipe."""
INTERRUPTED = 130
RESET = "/reset"


def add_to(app: typer.Typer) -> None:
    app.command(epilog=EXAMPLES, short_help="Talk to a run's model, here or through its stages.")(chat)


def chat(
    run: RunOrRuns,
    prompt: Annotated[
        str | None, typer.Argument(metavar="[PROMPT]", help="One prompt (default: standard input, or a conversation).")
    ] = None,
    system: Annotated[
        str | None,
        typer.Option("--system", metavar="TEXT", help='The system prompt, or "" for none (default: as in training).'),
    ] = None,
    max_tokens: Annotated[int, typer.Option("--max-tokens", min=1, help="The longest answer, in tokens.")] = 512,
    temperature: Annotated[
        float, typer.Option("--temperature", min=0.0, help="Randomness; 0 always takes the most likely token.")
    ] = 0.0,
    seed: Annotated[int, typer.Option("--seed", min=0, max=2**62, help="Seeds a temperature above 0.")] = 0,
    base: Annotated[bool, typer.Option("--base", help="Ask the model as it was before training.")] = False,
    compare: Annotated[bool, typer.Option("--compare", help="Ask both the base model and the trained one.")] = False,
    raw: Annotated[bool, typer.Option("--raw", help="Continue the text, without the chat template.")] = False,
    stages: Annotated[
        bool | None,
        typer.Option(
            "--stages/--no-stages",
            help="Answer on the run's pipeline stages, or in this process (default: on the stages if they are running,"
            " or if the model does not fit here).",
        ),
    ] = None,
    step: Annotated[int | None, typer.Option("--step", help="Step of the checkpoint (default: the newest).")] = None,
    peer: Annotated[str | None, typer.Option("--peer", help="Ask this worker's copy (default: the mean).")] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON line per answer.")] = False,
) -> None:
    """Stream the answers of a run's model, with prompts rendered as in training. A classifier prints its labels.

    While a run in stages is active on this machine, its workers answer between two steps, and no machine holds more
    than its own layers. `shoal host --serve` keeps them up after the last step.

    In a conversation, Ctrl-C stops an answer, /reset forgets the history, and Ctrl-D quits.
    """
    if not math.isfinite(temperature):
        raise UserError("must be a finite number", key="--temperature", value=temperature, hint="write 0.7")
    if stages and (step is not None or peer is not None):
        problem = "the stages answer with the newest state"
        raise UserError(problem, key="--stages", hint="leave it out, or --step and --peer")
    if prompt is None and not sys.stdin.isatty():
        prompt = _piped()
    if prompt is not None and not prompt.strip():
        raise UserError("the prompt is empty", key="PROMPT", hint='write one: shoal chat RUN "What is a shoal?"')
    from shoal.runtime.launch.forkserver import ForkServer

    server = ForkServer.start(starting(silent=as_json)) if stages else None
    with starting(silent=as_json):
        from shoal.analysis.report.measured import run_folder
        from shoal.cli import conversation
        from shoal.runtime.launch.preparation.prepare import read
        from shoal.runtime.launch.preparation.relocation import check_base_model

    with ExitStack() as stack:
        prepared = read(run_folder(run))
        check_base_model(prepared.job, prepared.folder)
        models = ("base", "trained") if compare else ("base",) if base else ("trained",)
        settings = conversation.Settings(
            system=system,
            max_tokens=max_tokens,
            temperature=temperature,
            seed=seed,
            models=models,
            raw=raw,
            as_json=as_json,
        )
        where = False if step is not None or peer is not None else stages
        with waiting("loading the model", silent=as_json):
            partner = conversation.partner(
                prepared.job,
                settings,
                answerer=lambda: _answerer(prepared, stack, where, step, peer, server),
                local=lambda: _local(prepared, step, peer),
            )
        if prompt is None:
            _converse(partner)
        elif not partner.respond(prompt):
            raise typer.Exit(INTERRUPTED)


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
    typer.echo(f"Ctrl-C stops an answer, {RESET} forgets the history, Ctrl-D quits.", err=True)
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
                typer.echo("> ", nl=False, err=True)
                yield input()
    typer.echo(err=True)


def _local(prepared: Prepared, step: int | None, peer: str | None) -> LocalModel:
    from shoal.runtime.export.export import newest
    from shoal.runtime.launch.answering import LocalModel

    return LocalModel(prepared.job, newest(prepared.folder.checkpoints, step), peer)


def _answerer(
    prepared: Prepared,
    stack: ExitStack,
    stages: bool | None,
    step: int | None,
    peer: str | None,
    server: ForkServer | None,
) -> Answerer:
    from shoal.runtime.export.export import newest
    from shoal.runtime.launch import answering, mailbox
    from shoal.runtime.loop.chat import OPERATOR_GRAPH
    from shoal.runtime.step.generation import can_generate

    plan, root, problem = prepared.plan, prepared.folder.root, "the run is not active"
    able = can_generate(plan.routes[0])
    if stages is not False and able and mailbox.is_open(root):
        return answering.of_active_run(prepared)
    if not stages:
        try:
            return _local(prepared, step, peer)
        except answering.TooLarge as error:
            if stages is False or not able or not (plan.pipelined or prepared.open):
                raise
            problem = error.problem
    if not able:
        raise UserError(OPERATOR_GRAPH, key="--stages", hint="leave it out")
    if prepared.open:
        serve = shlex.join(["shoal", "join", str(root), "--serve"])
        hint = f"type `{serve}` here, and `shoal join RUN` at the other members"
        raise UserError(problem, file=str(root), hint=hint)
    if not plan.pipelined:
        raise UserError("the run has no pipeline stages", key="--stages", hint="leave it out")
    newest(prepared.folder.checkpoints, None)  # without one the workers would answer with the untrained model
    return stack.enter_context(answering.on_new_workers(prepared, server))
