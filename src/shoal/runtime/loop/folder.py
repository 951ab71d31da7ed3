"""The layout of a run folder, which is the same in every world.

runs/NAME/1/
  .gitignore                            keeps the run's secret, data and weights out of Git
  job.toml  cluster.toml  plan.json     what was run
  given.toml                            what its user has written and typed (`shoal.job.given`)
  revision.json  order.json             elastic runs: the settings that may change (`shoal.runtime.loop.settings`)
  inputs/                               its data, tokenizer and classes (`shoal.core.inputs`)
  metrics.jsonl                         progress, as the leader saw it: one object per logged step
  reports.jsonl                         what the terminal was told, over all resumes
  events/PEER.jsonl                     the event log of each peer (steps, arrival order, peers lost): enough to replay
  spans/PEER.jsonl                      spans of each peer, merged into timeline.json at the end
  checkpoints/step-00000100/            one safetensors file per peer and a manifest, committed atomically
  returns.json  set-aside/              returns to checkpoints (`shoal.runtime.loop.returns`)
  timeline.json  summary.json
  evaluations/NAME/                     the results of ``shoal evaluate``
  privacy/PEER.json                     differential privacy: the budget that each peer has spent
  held-out/PEER                         private data: digests of the held-out data that each peer has had
  furthest.json                         elastic runs: the furthest step that this machine has heard of, and who has it
  epochs/0001/                          pooled runs: each epoch's plan and cluster
  replicas/PEER/                        pooled runs: replicated checkpoints
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import cast

from shoal.errors import UserError
from shoal.utils.files import make_untracked
from shoal.utils.system import locked


def _inside(name: str) -> Path:
    """A property that returns the path `name` inside the folder."""
    return cast(Path, property(lambda folder: folder.root / name))


@dataclass(frozen=True, slots=True)
class RunFolder:
    root: Path
    job = _inside("job.toml")
    given = _inside("given.toml")
    revision = _inside("revision.json")
    order = _inside("order.json")
    cluster = _inside("cluster.toml")
    plan = _inside("plan.json")
    inputs = _inside("inputs")
    metrics = _inside("metrics.jsonl")
    timeline = _inside("timeline.json")
    summary = _inside("summary.json")
    checkpoints = _inside("checkpoints")
    evaluations = _inside("evaluations")
    epochs = _inside("epochs")
    ended = _inside("ended")
    furthest = _inside("furthest.json")

    def replicas(self, peer: str) -> Path:
        return self.root / "replicas" / peer

    def ledger(self, peer: str) -> Path:
        return self.root / "privacy" / f"{peer}.json"

    def held_out_digests(self, peer: str) -> Path:
        return self.root / "held-out" / peer

    def events(self, peer: str) -> Path:
        return self.root / "events" / f"{peer}.jsonl"

    def spans(self, peer: str) -> Path:
        return self.root / "spans" / f"{peer}.jsonl"

    def make(self) -> RunFolder:
        """Create the folder and its sub-folders."""
        make_untracked(self.root)
        for folder in (self.root / "events", self.root / "spans", self.checkpoints):
            folder.mkdir(exist_ok=True)
        return self

    @contextmanager
    def claimed(self) -> Iterator[None]:
        """Lock the folder against other processes on this machine, if the file system supports locks.

        The lock is released when its process dies.

        Raises:
            UserError: another process holds the lock.
        """
        with locked(self.root) as ours:
            if not ours:
                hint = "wait for it to end, or start another run without --resume"
                raise UserError("this run is already in progress", file=str(self.root), hint=hint)
            with suppress(OSError):  # the folder may be read-only
                make_untracked(self.root)
            yield

    @classmethod
    def fresh(cls, runs: Path, name: str, *, after: int = 0) -> RunFolder:
        """The next unused number under ``runs/name`` above `after`; two runs started at once get different ones."""
        number = max(after, cls.last_number(runs / name))
        while True:
            number += 1
            root = runs / name / str(number)
            root.parent.mkdir(parents=True, exist_ok=True)
            try:
                root.mkdir()
            except FileExistsError:
                continue
            return cls(root).make()

    @staticmethod
    def last_number(folder: Path) -> int:
        """The highest number of a run in `folder`; 0 without any."""
        return max(_numbers(folder), default=0)

    @classmethod
    def newest_first(cls, runs: Path, name: str) -> list[RunFolder]:
        """The runs of this name, the newest first."""
        return [cls(runs / name / str(number)) for number in sorted(_numbers(runs / name), reverse=True)]

    @classmethod
    def latest(cls, runs: Path, name: str) -> RunFolder | None:
        """The newest run of this name, or None."""
        return next(iter(cls.newest_first(runs, name)), None)

    @classmethod
    def at(cls, path: Path) -> RunFolder:
        """The run at `path`, or the newest one if `path` holds several (``runs/job``).

        Raises:
            UserError: there is no run.
        """
        folder = cls(path) if cls(path).job.is_file() else cls.latest(path.parent, path.name)
        if folder is None:
            problem = "not a run: it has no job.toml" if path.is_dir() else "no such folder"
            raise UserError(problem, file=str(path), hint="name a folder like runs/job/1")
        return folder


def _numbers(folder: Path) -> list[int]:
    return [int(p.name) for p in folder.iterdir() if p.is_dir() and p.name.isdigit()] if folder.is_dir() else []
