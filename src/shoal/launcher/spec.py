"""The description of a launch: what is trained, where it runs, and with which resources.

Values are kept as the user has written them, so that the commands in a summary repeat them. Errors name them by their
flags.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from shoal.club.local_network import PUBLIC_RELAY
from shoal.errors import UserError
from shoal.utils import limits
from shoal.utils.system import command_line
from shoal.utils.units import bandwidth, byte_count, parse_option, seconds

if TYPE_CHECKING:
    from shoal.preparation.stored_runs import Request

RUNS = Path("runs")
INVITE_FOR = "24h"
KEEP_FOR = "24h"
UPLINK = "20 Mbps"
NO_LIMIT = "none"
LEAST_UPLOAD = "250 kbps"
"""The heartbeats and status messages of a large group need a good part of this."""
LAST_PORT = 65535
_URL_SCHEMES = ("https://", "http://")


@dataclass(frozen=True, slots=True, kw_only=True)
class JobSource:
    """A job file or, to resume it, a run's folder.

    Args:
        request: the job and its run, if the launcher has chosen them for ``finetune`` or ``pretrain``.
    """

    path: Path
    recipe: str | None = None
    cluster: Path | None = None
    request: Request | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class FinetuneSource:
    """A model and its data, for which the launcher chooses a job. The fields are the options of ``shoal finetune``.

    Args:
        rewards: each as ``NAME[=WEIGHT]``.
        class_names: by field, the names of the classes that the data has as numbers.
    """

    model: str
    data: tuple[str, ...]
    validation: tuple[str, ...] = ()
    task: str | None = None
    rewards: tuple[str, ...] = ()
    system: str | None = None
    epochs: float | None = None
    private: bool = False
    class_names: Mapping[str, Sequence[str]] = field(default_factory=dict[str, Sequence[str]])
    dry_run: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class PretrainSource:
    """A corpus, for which the launcher chooses a model and its job. The fields are the options of ``shoal pretrain``.

    Args:
        model, model_step: ``--from``, and the ``--from-step`` that goes with it.
    """

    data: tuple[str, ...]
    validation: tuple[str, ...] = ()
    size: str | None = None
    time: str | None = None
    cards: tuple[str, ...] = ()
    uplink: str = UPLINK
    tokens: str | None = None
    tokenizer: str | None = None
    epochs: float | None = None
    shares: str | None = None
    prompts: tuple[str, ...] = ()
    model: str | None = None
    model_step: int | None = None
    dry_run: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinSource:
    """An elastic run that another machine has started. The fields are the options of ``shoal join``.

    Args:
        invitation: text that contains one, or the folder of a run that this machine has been in. None reads the text
            from standard input.
        lent: the host has started this launch, not this machine's user.
        keep_for: how long the result is kept for a host that is absent at the end. None exits at once.
        ends: this machine is the run's host, and returns only to end it for all members.
        script: the encoded terms of the script that computes this machine's steps, if one does.
    """

    invitation: str | None = field(repr=False)
    allow: tuple[str, ...] = ()
    data: tuple[str, ...] = ()
    min_members: int | None = None
    lent: bool = False
    prefetch: bool = True
    keep_for: str | None = None
    ends: bool = False
    script: str | None = field(default=None, repr=False)

    def __post_init__(self) -> None:
        _check_count("--min-members", self.min_members, limits.DEVICES)
        _duration_s("--keep-for", self.keep_for)

    @property
    def keep_s(self) -> float:
        return _duration_s("--keep-for", self.keep_for)


@dataclass(frozen=True, slots=True)
class Local:
    """One process per device of this machine, or this process as one rank if torchrun or srun has started it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Managed:
    """Workers that Spark or Ray starts. Each runs ``shoal train`` as a rank, so they must know how to print."""

    manager: Literal["spark", "ray"]
    address: str | None = None
    prints_json: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Lab:
    """Processes behind the cluster's emulated links.

    Args:
        name: of a running lab, which is left running; None starts one for this run.
        faults: a script, timed from the first step.
        pace: slow computation down to the device speeds in the cluster file.
    """

    name: str | None = None
    faults: Path | None = None
    pace: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class Simulation:
    """Virtual time, in the launcher's process.

    Args:
        timing: no tensors are computed.
        elastic: members may join, leave and fail.
        faults: a script, timed from the start.
        command: the one that resumes it; only ``train`` has resource options.
    """

    timing: bool = False
    elastic: bool = False
    faults: Path | None = None
    command: Literal["simulate", "train"] = "simulate"


@dataclass(frozen=True, slots=True, kw_only=True)
class Elastic:
    """A member of an elastic run. Only the host has `relays` and prints an invitation.

    Args:
        reserved: in a new run, only the host and those that it names may invite and expel.
    """

    name: str | None = None
    port: int | None = None
    address: str | None = None
    relays: tuple[str, ...] = ()
    invite_for: str = INVITE_FOR
    reserved: bool = False
    upload_limit: str | None = None

    def __post_init__(self) -> None:
        _check_count("--port", self.port, LAST_PORT)
        parse_option("--invite-for", self.invite_for, seconds)
        _upload_bytes_per_s(self.upload_limit)

    @property
    def upload_bytes_per_s(self) -> float | None:
        """As in `Reach`."""
        return _upload_bytes_per_s(self.upload_limit)

    @property
    def invite_for_s(self) -> float:
        return seconds(self.invite_for)

    @property
    def relay_urls(self) -> tuple[str, ...]:
        """Those of `relays` that are iroh relays. The others are the words of an invitation from ``shoal relay``."""
        return tuple(relay for relay in self.relays if relay == PUBLIC_RELAY or relay.startswith(_URL_SCHEMES))

    def words(self) -> list[str]:
        """The options of ``shoal finetune`` that differ from their defaults."""
        return option_words(
            relay=self.relays,
            port=self.port,
            address=self.address,
            name=self.name,
            invite_for=self.given_validity,
            upload_limit=self.upload_limit,
        )

    @property
    def given_validity(self) -> str | None:
        return None if self.invite_for == INVITE_FOR else self.invite_for


@dataclass(frozen=True, slots=True, kw_only=True)
class ResourceOptions:
    """What this machine offers. `memory` and `threads` are per worker; None means all that is available."""

    workers: int | None = None
    memory: str | None = None
    threads: int | None = None
    device: str | None = None

    def __post_init__(self) -> None:
        _check_count("--workers", self.workers, limits.DEVICES)
        _check_count("--threads", self.threads, limits.THREADS)
        if self.memory_bytes is not None and self.memory_bytes <= 0:
            raise UserError("a worker needs memory", key="--memory", value=self.memory_bytes, hint='write "4 GB"')

    @property
    def memory_bytes(self) -> float | None:
        return None if self.memory is None else parse_option("--memory", self.memory, byte_count)

    def words(self) -> list[str]:
        """The options that a resuming command repeats. A run's folder remembers the number of workers."""
        return option_words(memory=self.memory, threads=self.threads, device=self.device)


Source = JobSource | FinetuneSource | PretrainSource | JoinSource
Placement = Local | Managed | Lab | Simulation | Elastic


@dataclass(frozen=True, slots=True, kw_only=True)
class LaunchSpec:
    """Everything that the launcher needs to start, resume or join a run.

    Args:
        overrides: ``"optimizer.lr=1e-4"``, as given to ``--set``.
        from_step: the checkpoint to go back to. It implies `resume`.
        serve: stay up after the last step.
        runs: the folder of all runs.
    """

    source: Source
    placement: Placement = Local()
    resources: ResourceOptions = field(default_factory=ResourceOptions)
    overrides: tuple[str, ...] = ()
    steps: int | None = None
    resume: bool = False
    from_step: int | None = None
    serve: bool = False
    runs: Path = RUNS

    def __post_init__(self) -> None:
        if isinstance(self.source, FinetuneSource) and self.source.private and not isinstance(self.placement, Elastic):
            raise _needs_host("--private")
        if self.from_step is not None:
            object.__setattr__(self, "resume", True)

    def resume_command(self, folder: Path, *, serves: bool) -> str:
        """The command that continues the run in `folder` if ``--resume`` is added. Its job has all that was set."""
        match self.source, self.placement:
            case JoinSource(), _:
                return "shoal join"
            case _, Elastic() as elastic:
                invitations = option_words(relay=elastic.relay_urls, invite_for=elastic.given_validity)
                return command_line(["shoal", "host", str(folder), *self.member_words(serves=serves), *invitations])
            case source, _:
                cluster = source.cluster if isinstance(source, JobSource) else None
                options = option_words(cluster=cluster, serve=serves and self._subcommand == "train")
                return command_line(["shoal", self._subcommand, str(folder), *self._placement_words(), *options])

    def member_words(self, *, serves: bool) -> list[str]:
        """This machine's options for ``shoal join``, when it returns to an elastic run."""
        allowed = self.source.allow if isinstance(self.source, JoinSource) else ()
        no_prefetch = isinstance(self.source, JoinSource) and not self.source.prefetch
        keep_for = self.source.keep_for if isinstance(self.source, JoinSource) and not self.source.lent else None
        keep_for = None if keep_for == KEEP_FOR else keep_for
        options = option_words(serve=serves, allow=allowed, no_prefetch=no_prefetch, keep_for=keep_for)
        return [*self.resources.words(), *options]

    def typed_words(self) -> list[str]:
        """The words after ``shoal`` that start a job with fixed membership, without ``--resume`` and ``--steps``."""
        source = self.source
        assert isinstance(source, JobSource)
        job = option_words(recipe=source.recipe, set=self.session_overrides, cluster=source.cluster)
        machine = option_words(workers=self.resources.workers, runs=self._given_runs)
        return [self._subcommand, str(source.path), *self._placement_words(), *job, *machine]

    def finetune_words(self) -> list[str]:
        """The options of ``shoal finetune`` that do not go into the job file."""
        words = list[str]()
        if isinstance(self.placement, Elastic):
            private = isinstance(self.source, FinetuneSource) and self.source.private
            words = [*option_words(host=True, private=private), *self.placement.words()]
        machine = option_words(workers=self.resources.workers, serve=self.serve, runs=self._given_runs)
        return [*words, *self.resources.words(), *machine]

    @property
    def session_overrides(self) -> tuple[str, ...]:
        """`overrides` with `serve`."""
        return (*self.overrides, "run.serve=true") if self.serve else self.overrides

    @property
    def _given_runs(self) -> Path | None:
        return None if self.runs == RUNS else self.runs

    @property
    def _subcommand(self) -> str:
        return self.placement.command if isinstance(self.placement, Simulation) else "train"

    def _placement_words(self) -> list[str]:
        resources = self.resources.words()
        match self.placement:
            case Lab(name=name, faults=faults, pace=pace):
                return [*option_words(world="lab", faults=faults, lab=name, no_pace=not pace), *resources]
            case Simulation(command="train", faults=faults):
                return [*option_words(world="virtual", faults=faults), *resources]
            case Simulation(timing=timing, faults=faults, elastic=elastic):
                return option_words(timing=timing, faults=faults, open=elastic)
            case Managed(manager=manager, address=address):
                return [*resources, *option_words(on=manager, address=address)]
            case Local() | Elastic():
                return resources


def option_words(**options: object) -> list[str]:
    """Options as they are typed. True is a bare flag, a tuple repeats its flag, and None and False are left out."""
    words = list[str]()
    for name, value in options.items():
        flag = f"--{name.replace('_', '-')}"
        if value is True:
            words.append(flag)
        elif value is not None and value is not False:
            for each in value if isinstance(value, tuple) else (value,):
                words += [flag, str(each)]
    return words


def placement_of(
    *,
    host: bool,
    name: str | None = None,
    port: int | None = None,
    address: str | None = None,
    relays: Sequence[str] | None = None,
    invite_for: str | None = None,
    upload_limit: str | None = None,
) -> Local | Elastic:
    """The placement of a run that is hosted only if the user asks for it.

    Raises:
        UserError: an option is invalid, or has no use without `host`.
    """
    validity = INVITE_FOR if invite_for is None else invite_for
    elastic = Elastic(
        name=name,
        port=port,
        address=address,
        relays=tuple(relays or ()),
        invite_for=validity,
        upload_limit=upload_limit,
    )
    if not host and (words := elastic.words()):
        raise _needs_host(words[0])
    return elastic if host else Local()


def _needs_host(flag: str) -> UserError:
    return UserError("only used when other machines join", key=flag, hint="add --host")


def _duration_s(flag: str, text: str | None) -> float:
    return 0.0 if text in (None, "0") else parse_option(flag, text, seconds)


def _upload_bytes_per_s(text: str | None) -> float | None:
    if text is None:
        return None
    if text == NO_LIMIT:
        return 0.0
    limit = parse_option("--upload-limit", text, bandwidth)
    if limit < bandwidth(LEAST_UPLOAD):
        hint = f'write at least "{LEAST_UPLOAD}", or {NO_LIMIT}'
        raise UserError("too little to stay in a run", key="--upload-limit", value=text, hint=hint)
    return limit


def _check_count(flag: str, value: object, most: int) -> None:
    if value is not None and (isinstance(value, bool) or not isinstance(value, int) or not 1 <= value <= most):
        raise UserError(f"must be a whole number from 1 to {most:,}", key=flag, value=value)
