"""This process's rank, when torchrun, srun or a similar launcher has started several."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass, field

from shoal.errors import UserError
from shoal.worlds.slurm import KEEPER, as_torchrun


@dataclass(frozen=True, slots=True, kw_only=True)
class RankInfo:
    """A process's rank and the world size.

    Args:
        local: its local rank on this machine.
        keeps: it hosts the store if the launcher does not; None means that rank 0 does.
        by_hand: it was started without a launcher, so it may have its own terminal.
    """

    rank: int
    size: int
    local: int
    keeps: bool | None = None
    by_hand: bool = field(default=False, compare=False)

    @property
    def leads(self) -> bool:
        return self.rank == 0

    @property
    def speaks(self) -> bool:
        """Whether it is the first process on its terminal. Each machine has one, but srun merges all output."""
        return self.by_hand or (self.leads if self.keeps is not None else self.local == 0)

    @property
    def keeps_store(self) -> bool:
        return self.leads if self.keeps is None else self.keeps


def as_started(command: str, here: RankInfo | None, environment: Mapping[str, str] = os.environ) -> str:
    """`command` with the launcher prefix that started this process, as far as the environment shows it."""
    if here is None:
        return command
    if here.keeps is not None:
        return f"srun --ntasks {here.size} {command}"
    if "TORCHELASTIC_RUN_ID" not in environment:
        return command
    alone = environment.get("LOCAL_WORLD_SIZE") == str(here.size)
    return f"torchrun {f'--nproc-per-node {here.size}' if alone else '…'} -m {command}"


def place(environment: Mapping[str, str] = os.environ) -> RankInfo | None:
    """This process's rank, if RANK and WORLD_SIZE or srun's variables are set.

    Raises:
        UserError: they are not numbers, or are inconsistent.
    """
    environment = as_torchrun(environment)
    if not ("RANK" in environment and "WORLD_SIZE" in environment):
        return None
    local = next((key for key in ("LOCAL_RANK", "SLURM_LOCALID") if key in environment), "RANK")
    numbers = {}
    for key in ("RANK", "WORLD_SIZE", local):
        text = environment[key]
        if not text.isdigit():
            raise UserError("not a number", key=key, value=text, hint="start the workers with torchrun, or unset it")
        numbers[key] = int(text)
    if numbers["RANK"] >= numbers["WORLD_SIZE"]:
        hint = f"ranks go from 0 to WORLD_SIZE - 1, which is {numbers['WORLD_SIZE'] - 1}"
        raise UserError("no such rank", key="RANK", value=numbers["RANK"], hint=hint)
    keeps = environment[KEEPER] == "True" if KEEPER in environment else None
    rank = numbers["RANK"]
    size = numbers["WORLD_SIZE"]
    return RankInfo(rank=rank, size=size, local=numbers[local], keeps=keeps, by_hand=local == "RANK")
