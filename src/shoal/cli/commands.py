"""The `app` that has all commands, their lookup, and their grouped list in ``shoal --help``."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import typer
from typer.core import TyperGroup

from shoal.errors import UserError
from shoal.utils.terminal import echo
from shoal.utils.text import harmless

FIRST = (
    ("shoal finetune MODEL DATA", "fine-tune a published model"),
    ("shoal pretrain DATA", "train a new model on your text"),
    ("shoal init my-job", "write a job"),
    ("shoal train my-job/job.toml", "train it"),
    ("shoal doctor", "diagnose this machine"),
)
GROUPS = {
    "Start": ("finetune", "pretrain", "init", "doctor", "data", "train"),
    "Use the result": ("evaluate", "chat", "serve", "export"),
    "Elastic runs": ("worth", "host", "join", "leave", "end", "peers", "relay", "borrow", "lend"),
    "Control who joins": ("invite", "expel", "organisers"),
    "Measure and predict": ("probe", "plan", "simulate"),
    "Inspect a run": ("watch", "report", "explain", "compare", "replay"),
    "Look up": ("list", "show", "cache"),
    "Lab": ("lab",),
}
FLAGS = {
    "plan": {"--compare": "predict", "--layers": "graph", "--measure": "profile", "--learn": "learn"},
    "probe": {"--operators": "operators", "--from-run": "attained"},
}
"""Command → flag → the hidden command, with its own options, that the flag selects."""
NARROW = 52
"""Terminal width in columns below which help is wrapped more narrowly than typer would."""
WHOLE = 1000
"""A length limit so high that command summaries are never truncated."""


@contextmanager
def _harmless_usage_errors() -> Iterator[None]:
    """typer prints these itself, with the words that it did not expect."""
    try:
        yield
    except Exception as error:
        if hasattr(error, "exit_code") and isinstance(message := vars(error).get("message"), str):
            vars(error)["message"] = harmless(message)
        raise


class Group(TyperGroup):
    """A command group that prints its help when called without arguments."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        if not args and not ctx.resilient_parsing:
            echo(self.alone(ctx))
            ctx.exit()
        return super().parse_args(ctx, args)

    def alone(self, ctx: Any) -> str:
        """The text shown when there are no arguments."""
        return ctx.get_help()

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        self._write(formatter, "Commands", [name for name, command in self.commands.items() if not command.hidden])

    def _write(self, formatter: Any, title: str, names: Any) -> None:
        with formatter.section(title):
            formatter.write_dl([(name, self.commands[name].get_short_help_str(WHOLE)) for name in names])


class Shoal(Group):
    """The ``shoal`` command."""

    def make_context(self, info_name: Any, args: list[str], parent: Any = None, **extra: Any) -> Any:
        """Wrap help to a narrow terminal; typer never goes below 50 columns by itself."""
        if (columns := shutil.get_terminal_size().columns) < NARROW:
            extra.setdefault("terminal_width", columns)
        with _harmless_usage_errors():
            return super().make_context(info_name, args, parent, **extra)

    def alone(self, ctx: Any) -> str:
        formatter = ctx.make_formatter()
        self._overview(formatter)
        return formatter.getvalue().rstrip()

    def format_help(self, ctx: Any, formatter: Any) -> None:
        self.format_usage(ctx, formatter)
        formatter.write_paragraph()
        self._overview(formatter)
        self.format_options(ctx, formatter)

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """`_overview` lists the commands."""

    def _overview(self, formatter: Any) -> None:
        formatter.write_text(self.help or "")
        formatter.write_paragraph()
        with formatter.indentation():
            formatter.write_dl(FIRST)
        for title, names in GROUPS.items():
            self._write(formatter, title, names)

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        command = args[0] if args else ""
        for flag, name in FLAGS.get(command, {}).items():
            if flag in args:
                rest = [arg for arg in args[1:] if arg != flag]
                return f"{command} {flag}", self.commands[name], rest
        return super().resolve_command(ctx, args)

    def invoke(self, ctx: Any) -> Any:
        """Turn a missing job argument into a `UserError` that says how to create a job."""
        try:
            with _harmless_usage_errors():
                return super().invoke(ctx)
        except typer.BadParameter as error:
            if type(error).__name__ != "MissingParameter" or getattr(error.param, "name", None) != "job":
                raise
            words = error.ctx.command_path if error.ctx else "shoal train"
        hint = f"`shoal init my-job` writes one; then: {words} my-job/job.toml"
        raise UserError("no job file is named", key="JOB", hint=hint)


app = typer.Typer(
    name="shoal",
    help="Train one PyTorch model on distant, heterogeneous and unreliable machines.",
    cls=Shoal,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
    context_settings={"help_option_names": ["-h", "--help"]},
)
