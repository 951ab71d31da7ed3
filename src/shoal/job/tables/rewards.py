"""The ``[grpo]`` table: rollouts and their rewards."""

from __future__ import annotations

import re

from pydantic import Field, field_validator, model_validator

from shoal.job.tables.base import Table
from shoal.rewards.judge import CHECKS
from shoal.utils import limits
from shoal.utils.units import Seconds, WrongValueError

_FUNCTION = re.compile(r"\w[\w.-]*:[^\W\d][\w.]*")


class Grpo(Table):
    """Reinforcement learning. A sample of the batch is one prompt with its group of answers."""

    rewards: list[str] | None = Field(
        default=None,
        min_length=1,
        examples=[["number", "rewards:is_brief"]],
        description='Each is "exact", "number", "pattern", "json", or a function with the signature of TRL, as'
        ' package.module:callable. Setting this selects the task "grpo".',
    )
    weights: list[float] | None = Field(
        default=None, examples=[[1.0, 0.2]], description="The weight of each reward in their sum (default: 1)."
    )
    group: int = Field(
        default=8, ge=2, le=limits.GROUP, description="Answers per prompt. Raise it if most groups have equal rewards."
    )
    max_tokens: int = Field(
        default=128, ge=1, le=limits.ANSWER, description="The longest answer. Raise it if many are truncated."
    )
    temperature: float = Field(default=1.0, ge=0.01, description="Divides the logits, for sampling and in the loss.")
    deadline: Seconds = Field(default=60.0, gt=0, le=3600, description="Time for one reward of one group.")
    patience: int = Field(
        default=30, ge=0, description="The run stops after this many steps in which no group gave a signal; 0: never."
    )
    run_functions: bool = Field(
        default=True,
        description="Whether this machine runs the Python rewards. `shoal join` sets it to false without --allow.",
    )

    @property
    def functions(self) -> list[str]:
        """The rewards that are the user's code."""
        return [name for name in self.rewards or () if name not in CHECKS]

    @property
    def remote_functions(self) -> list[str]:
        """Those of them that another member must run."""
        return [] if self.run_functions else self.functions

    @field_validator("rewards")
    @classmethod
    def _rewards_exist(cls, names: list[str] | None) -> list[str] | None:
        for name in names or ():
            if name in CHECKS or _FUNCTION.fullmatch(name):
                continue
            file = name.rpartition(":")[0]
            if name.endswith(".py"):
                raise WrongValueError("it names a file, but no function", f"write {name}:FUNCTION")
            if re.search(r"[/\\]", file):
                hint = "move or link the file into that folder; in a job file, write folder.file:function"
                raise WrongValueError("a reward's file must be a module in the job's folder, or below it", hint)
            if file and not _FUNCTION.fullmatch(f"{file}:function"):
                raise WrongValueError("its file's name may have only letters, digits, _ and -", "rename the file")
            hint = f"write {', '.join(CHECKS)}, or module:function for a file in the job's folder"
            raise WrongValueError("no such reward", hint)
        return names

    @model_validator(mode="after")
    def _each_reward_has_a_weight(self) -> Grpo:
        if self.rewards and self.weights is not None and len(self.weights) != len(self.rewards):
            raise WrongValueError("they do not match grpo.rewards", "write one number for each reward", key="weights")
        return self
