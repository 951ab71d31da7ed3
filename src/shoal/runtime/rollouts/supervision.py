"""Stops a worker whose rewards fail or teach nothing. It stops as for Ctrl-C, so it saves a checkpoint first."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from typing import Any

from shoal.errors import UserError
from shoal.job import Job
from shoal.runtime.loop.epoch import RunOptions
from shoal.runtime.loop.reporting import Outcome, Report
from shoal.runtime.rollouts.scoring import Scoring

MOSTLY = 0.5


class Supervision:
    """Follows a worker's progress reports. The worker must run with `run_options`."""

    def __init__(self, job: Job, scoring: Scoring, run_options: RunOptions) -> None:
        self._settings = job.grpo
        self._scoring = scoring
        self._tell: Callable[[Report], None] = run_options.tell
        self._last_signal: int | None = None
        self._lowest_reward = math.inf  # of the reports that had a signal
        self._has_warned = False
        self._is_stalled = False
        self._error: UserError | None = None
        self.run_options = replace(
            run_options,
            tell=self._observe,
            should_stop=lambda: self._is_stalled or bool(scoring.failure) or run_options.should_stop(),
            background=scoring.serving,
            shared_code=tuple(job.grpo.functions),
            runs_shared_code=job.grpo.run_functions,
        )

    async def outcome_of(self, run: Awaitable[Outcome]) -> Outcome:
        """Raises `UserError` if this has stopped the `run`, unless that has nothing left to learn."""
        try:
            outcome = await run
        finally:
            self._scoring.close()
        if self._scoring.failure:
            raise UserError(self._scoring.failure, key="grpo.rewards", hint="correct it, and resume the run")
        if self._error is not None:
            raise self._error
        return outcome

    def _observe(self, report: Report) -> None:
        self._tell(report)
        fields = report.fields
        if report.kind == "start":
            self._last_signal = fields["first_step"]
        if report.kind == "step" and "constant_groups" in fields:
            self._check_truncation(fields)
            self._check_signal(fields)

    def _check_truncation(self, fields: Mapping[str, Any]) -> None:
        if fields["truncated"] > MOSTLY and not self._has_warned:
            self._has_warned = True
            self._note(fields, f"warning: {self._truncation(fields)}; raise it, unless they are to become shorter")

    def _truncation(self, fields: Mapping[str, Any]) -> str:
        return f"{fields['truncated']:.0%} of the answers are cut off at grpo.max_tokens = {self._settings.max_tokens}"

    def _check_signal(self, fields: Mapping[str, Any]) -> None:
        if fields["constant_groups"] < 1:
            self._lowest_reward = min(fields["reward"], self._lowest_reward)
        if fields["constant_groups"] < 1 or self._last_signal is None:
            self._last_signal = fields["step"]
        steps = fields["step"] - self._last_signal
        if self._is_stalled or not 0 < self._settings.patience <= steps:
            return
        self._is_stalled = True
        problem = f"for {steps} steps, all answers to a prompt have had the same reward"
        if fields.get("reward", -math.inf) > self._lowest_reward:
            self._note(fields, f"stopping: {problem}, so the model has learned what it can from these prompts")
        else:
            self._error = UserError(f"{problem}, which teaches nothing", key="grpo.rewards", hint=self._cause(fields))

    def _cause(self, fields: Mapping[str, Any]) -> str:
        if "reward" not in fields:
            return "the reward functions return only None"
        if fields["truncated"] > MOSTLY:
            return f"{self._truncation(fields)}, so raise that"
        mean = f"the mean reward is {fields['reward']:.3g}"
        return f"{mean}: use prompts that the model solves only sometimes, give partial credit, or raise grpo.group"

    def _note(self, fields: Mapping[str, Any], text: str) -> None:
        self._tell(Report(kind="note", fields={"step": fields["step"], "text": text}))
