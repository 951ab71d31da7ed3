"""How commands are found and listed: all of them once, in groups, each with its whole description."""

from __future__ import annotations

import shutil
from typing import Any

import typer
from typer.core import TyperGroup

from shoal.errors import UserError

FIRST = (
    ("shoal init my-job", "write a job"),
    ("shoal train my-job/job.toml", "train it"),
    ("shoal doctor", "see what will go wrong on this machine"),
)
GROUPS = {
    "Start": ("init", "doctor", "train", "export"),
    "With friends": ("host", "join", "leave", "peers", "invite", "expel", "relay"),
    "Before you rent": ("probe", "plan", "simulate"),
    "While it runs, and after": ("watch", "report", "explain", "compare", "replay"),
    "Look up": ("list", "show"),
    "Lab": ("lab",),
}
FLAGS = {
    "plan": {"--compare": "predict", "--layers": "graph", "--measure": "profile", "--learn": "learn"},
    "probe": {"--operators": "operators", "--from-run": "attained"},
}
"""Command → its flags that stand for a command with options of its own."""
NARROW = 52
"""Columns."""
WHOLE = 1000
"""Characters of a description; no terminal cuts it off."""


class Group(TyperGroup):
    """Commands under one word, which alone shows them."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        if not args and not ctx.resilient_parsing:
            typer.echo(self.alone(ctx))
            ctx.exit()
        return super().parse_args(ctx, args)

    def alone(self, ctx: Any) -> str:
        """What is shown if nothing follows the word."""
        return ctx.get_help()

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        self._write(formatter, "Commands", [name for name, command in self.commands.items() if not command.hidden])

    def _write(self, formatter: Any, title: str, names: Any) -> None:
        with formatter.section(title):
            formatter.write_dl([(name, self.commands[name].get_short_help_str(WHOLE)) for name in names])


class Shoal(Group):
    """The ``shoal`` command."""

    def make_context(self, info_name: Any, args: list[str], parent: Any = None, **extra: Any) -> Any:
        """Texts are as narrow as the terminal; typer's own are never narrower than 50 columns."""
        if (columns := shutil.get_terminal_size().columns) < NARROW:
            extra.setdefault("terminal_width", columns)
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
        """`_overview` has them."""

    def _overview(self, formatter: Any) -> None:
        formatter.write_text(self.help or "")
        formatter.write_paragraph()
        with formatter.indentation():
            formatter.write_dl(FIRST)
        for title, names in GROUPS.items():
            self._write(formatter, title, names)

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        for flag, name in FLAGS.get(args[0], {}).items() if args else ():
            if flag in args:
                rest = [arg for arg in args[1:] if arg != flag]
                return f"{args[0]} {flag}", self.commands[name], rest
        return super().resolve_command(ctx, args)

    def invoke(self, ctx: Any) -> Any:
        """Raises:
        UserError: no job is named.
        """
        try:
            return super().invoke(ctx)
        except typer.BadParameter as error:
            if type(error).__name__ != "MissingParameter" or getattr(error.param, "name", None) != "job":
                raise
            words = error.ctx.command_path if error.ctx else "shoal train"
        hint = f"`shoal init my-job` writes one; then: {words} my-job/job.toml"
        raise UserError("no job file is named", key="JOB", hint=hint)
