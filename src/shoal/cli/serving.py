"""``shoal serve``: answer through the OpenAI API."""

from __future__ import annotations

import importlib.util
import json
from typing import Annotated

import typer

from shoal.cli.commands import app
from shoal.cli.options import AskedPeer, CheckpointStep, Exact, RunOrRuns, Stages
from shoal.errors import UserError
from shoal.launcher.model_source import model_source
from shoal.utils.installation import install_command
from shoal.utils.terminal import echo
from shoal.utils.waiting import waiting

EXAMPLES = """\
\b
Examples:
  shoal serve runs/job
  shoal serve runs/job --allow-origin http://localhost:3000
  SHOAL_API_KEY=... shoal serve runs/job --address 0.0.0.0
"""


@app.command(epilog=EXAMPLES, short_help="Serve a run's model through the OpenAI API.")
def serve(
    run: RunOrRuns,
    port: Annotated[int, typer.Option("--port", min=0, max=65535, help="The TCP port; 0 takes a free one.")] = 8000,
    address: Annotated[
        str, typer.Option("--address", help="The address to listen on. Any but loopback needs a key.")
    ] = "127.0.0.1",
    key: Annotated[
        str | None,
        typer.Option(
            "--key",
            envvar="SHOAL_API_KEY",
            show_envvar=False,
            help="The API key that clients must send (default: the variable SHOAL_API_KEY, which others cannot see).",
        ),
    ] = None,
    allow_origin: Annotated[
        list[str] | None,
        typer.Option(
            "--allow-origin", metavar="URL", help="Let web pages from this origin use the server. Repeatable."
        ),
    ] = None,
    exact: Exact = False,
    stages: Stages = None,
    step: CheckpointStep = None,
    peer: AskedPeer = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print the address as one JSON line.")] = False,
) -> None:
    """Serve /v1/models, /v1/chat/completions and /v1/completions, with streaming, until Ctrl-C.

    The model is prompted as in training, and answers as in `shoal chat`, also through the stages of a pool. Requests
    may have tools or a JSON schema, and are answered together. Traffic is not encrypted.
    """
    if importlib.util.find_spec("aiohttp") is None:
        raise UserError("serving needs the aiohttp library", hint=install_command("serve"))
    from shoal.inference.serving import listening

    origins = listening.allowed_origins(allow_origin or (), key)
    with model_source(run, step=step, peer=peer, stages=stages, silent=as_json) as source:
        import asyncio

        from shoal.core.tasks import load_task
        from shoal.inference.answer_weights import Use
        from shoal.inference.answering import limited, prompting_of
        from shoal.inference.serving.scheduler import Scheduler
        from shoal.inference.serving.server import Server

        job = source.prepared.job
        if not (task := load_task(job)).generates:
            hint = "ask it with `shoal chat`, or load its export"
            raise UserError("only a model that writes text can be served", key="model.task", value=task.name, hint=hint)
        prompting = prompting_of(job)
        listener = source.stack.enter_context(listening.listen(address, port, key))
        with waiting("loading the model", silent=as_json):
            answerer = source.answerer(Use.chat(exact=exact))
        url = listening.url_of(listener)

        def on_ready() -> None:
            if notice := listening.exposure(address):
                echo(f"shoal: {notice}", err=True)
            ready = {"url": url, "model": job.name}
            echo(json.dumps(ready) if as_json else f"serving the model {job.name} at {url} until Ctrl-C")

        def on_failure(text: str) -> None:
            echo(f"shoal: {text}", err=True)

        with Scheduler(answerer) as scheduler:
            server = Server(job.name, limited(prompting, job, answerer), scheduler, key, on_failure, origins)
            signal_number = asyncio.run(server.run(listener, on_ready))
    raise typer.Exit(128 + signal_number)
