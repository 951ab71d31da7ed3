"""Translates the environment that ``srun`` gives its tasks into torchrun's variables.

See srun(1), "output environment variables". Only the tasks of a step have ``SLURM_STEP_NUM_TASKS``: a batch script also
has ``SLURM_PROCID`` and ``SLURM_NTASKS``, but is a single process.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from shoal.worlds.process_addresses import PORT_RANGE, port_range

KEEPER = "SHOAL_KEEPS_STORE"
"""Set by `as_torchrun`: whether this task hosts the store. That task is on the first node, where rank 0 need not be."""
_PORTS = range(15000, 25000)  # below the ephemeral ports, which start at 32768 on Linux


def as_torchrun(env: Mapping[str, str]) -> Mapping[str, str]:
    """`env` with torchrun's variables derived from Slurm's. Existing values stay; with RANK set, nothing is added.

    The rendezvous is on the step's first node, at a port derived from the job and step IDs.
    """
    size = env.get("SLURM_STEP_NUM_TASKS", "")
    if not size and env.get("ENVIRONMENT") != "BATCH":
        size = env.get("SLURM_NTASKS", "")
    if "RANK" in env or "SLURM_PROCID" not in env or not size.isdigit() or int(size) < 2:
        return env
    nodes = env.get("SLURM_STEP_NODELIST") or env.get("SLURM_JOB_NODELIST") or env.get("SLURM_NODELIST", "")
    ports = port_range(env.get(PORT_RANGE)) or _PORTS
    job, step = (int(text) if (text := env.get(key, "")).isdigit() else 0 for key in ("SLURM_JOB_ID", "SLURM_STEP_ID"))
    node = env.get("SLURM_NODEID", "")
    local = env.get("SLURM_LOCALID", "")
    derived = {
        "RANK": env["SLURM_PROCID"],
        "WORLD_SIZE": size,
        "LOCAL_RANK": local,
        "LOCAL_WORLD_SIZE": tasks_on(env.get("SLURM_STEP_TASKS_PER_NODE", ""), node),
        "MASTER_ADDR": "127.0.0.1" if env.get("SLURM_STEP_NUM_NODES") == "1" else first_host(nodes),
        "MASTER_PORT": str(ports[(job + 977 * step) % len(ports)]),
        "TORCHELASTIC_RUN_ID": f"slurm-{job}.{step}",
        KEEPER: str(node == local == "0") if node and local else "",
    }
    return {**{name: text for name, text in derived.items() if text}, **env}


def tasks_on(per_node: str, node: str) -> str:
    """The number of tasks on node number `node`, from a list such as ``"2(x3),1"``; empty if unknown."""
    counts = list[str]()
    for count, times in re.findall(r"(\d+)(?:\(x(\d+)\))?", per_node):
        counts += [count] * int(times or 1)
    return counts[int(node)] if node.isdigit() and int(node) < len(counts) else ""


def first_host(nodes: str) -> str:
    """``"gpu[07-09,12]-a,login1"`` → ``"gpu07-a"``."""
    whole = re.match(r"(?:[^,\[]|\[[^\]]*\])*", nodes)
    return re.sub(r"\[([^\],-]*)[^\]]*\]", r"\1", whole[0]) if whole else ""
