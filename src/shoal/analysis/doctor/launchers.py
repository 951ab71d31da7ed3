"""Checks the rank and rendezvous variables that torchrun or Slurm set."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from shoal.analysis.doctor.finding import Finding, fail, from_error, note, ok, warn
from shoal.errors import UserError
from shoal.processes.external.ranks import place
from shoal.worlds.rendezvous import from_environment
from shoal.worlds.slurm import as_torchrun

_RANK_KEYS, _RENDEZVOUS_KEYS = ("RANK", "WORLD_SIZE"), ("MASTER_ADDR", "MASTER_PORT")
_HINT = "start workers with torchrun, which sets all four; or unset them"


def check_launcher(environment: Mapping[str, str]) -> Iterator[Finding]:
    """Report incomplete sets of variables, and validate complete ones with the launcher's own parsers."""
    there = [key for key in (*_RANK_KEYS, *_RENDEZVOUS_KEYS) if environment.get(key)]
    missing = ", ".join(key for key in (*_RANK_KEYS, *_RENDEZVOUS_KEYS) if key not in there)
    said = f"{', '.join(there)} set, but not {missing}"
    ranks, rendezvous = (sum(key in there for key in keys) for keys in (_RANK_KEYS, _RENDEZVOUS_KEYS))
    if not there:
        yield from _slurm(environment)
    elif ranks == 1:
        yield fail("launcher", f"{said}: each worker would train alone", _HINT)
    elif ranks == 0:
        yield warn("launcher", f"{said}: Shoal would train on this machine alone", _HINT)
    elif rendezvous < len(_RENDEZVOUS_KEYS):
        yield fail("launcher", f"{said}: the workers would not find one another", _HINT)
    else:
        yield _whole(environment)


def _whole(environment: Mapping[str, str]) -> Finding:
    try:
        here, meeting = place(environment), from_environment(environment)
    except UserError as error:
        return from_error("launcher", error)
    assert here is not None
    return ok("launcher", f"rank {here.rank} of {here.size}, rendezvous at {meeting}")


def _slurm(environment: Mapping[str, str]) -> Iterator[Finding]:
    """Slurm has its own names for what torchrun sets."""
    tasks, told = environment.get("SLURM_NTASKS", ""), as_torchrun(environment)
    if "MASTER_ADDR" in told:
        yield _whole(told)
    elif "RANK" in told:
        text = f"Slurm has started {told['WORLD_SIZE']} tasks, but does not say on which nodes"
        yield warn("launcher", text, "set MASTER_ADDR to the node of the first task")
    elif "SLURM_PROCID" in environment and tasks.isdigit() and int(tasks) > 1:
        text = f"this is a batch script: none of the job's {tasks} tasks has been started"
        yield note("launcher", text, "use srun shoal train job.toml to start one worker per task")
