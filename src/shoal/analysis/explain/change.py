"""What-if changes to a recorded run: a link, a device or a job key, with the TOML lines that make the change."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from shoal import compress
from shoal.analysis.explain.epochs import with_shares
from shoal.analysis.explain.resimulation import Case
from shoal.analysis.predict import settle
from shoal.analysis.predict.choices import Choice, plan_of, takes_codec
from shoal.cluster import Cluster, Host, Link
from shoal.core import link_codecs
from shoal.core.plan import Plan
from shoal.core.world import Link as MeasuredLink
from shoal.core.world import Peer
from shoal.elastic.layout import is_pooled
from shoal.elastic.replicas.tuning import is_adaptive
from shoal.elastic.stages import placement
from shoal.elastic.stages.machines import PoolMachine
from shoal.errors import UserError
from shoal.job import Job
from shoal.job.stored import load_stored
from shoal.planners import planning
from shoal.preparation import relocation
from shoal.runtime.worker import RunFolder
from shoal.utils import registry, toml
from shoal.utils.schema import nearest
from shoal.utils.units import BANDWIDTH, FLOPS, SECONDS, WrongValueError

FLAG = "--what-if"
FORMS = 'write e.g. "link A-B 2x", "device 3 at 0.5x", "codec int8", "schedule gpipe" or "mixing.bucket=1 MiB"'
_TIMES = re.compile(r"(\d+(?:\.\d+)?)\s*[x×]")


@dataclass(frozen=True, slots=True, kw_only=True)
class Change:
    """A changed `case`. `lines` go into `file`, ``job.toml`` or ``cluster.toml``; empty if no setting would do it."""

    what: str
    case: Case
    file: str = "cluster.toml"
    lines: str = ""


def asked(question: str, case: Case, folder: RunFolder) -> Change:
    """Apply the change that `question` describes to `case`, a case of the run in `folder`.

    Raises:
        UserError: the change is unknown or does not apply to this run.
    """
    word, _, rest = question.strip().partition(" ")
    rest = rest.strip()
    try:
        if re.match(r"[a-z_]+\.[a-z_.]+\s*=", question.strip()):
            return with_keys(case, folder, [question.strip()])
        if word == "link" and rest:
            return _link(rest, case)
        if word == "device" and rest:
            return _device(rest, case)
        if word == "codec" and rest:
            return with_codec(case, rest)
        if word == "schedule" and rest:
            return with_schedule(case, rest)
    except WrongValueError as error:
        raise UserError(error.problem, key=FLAG, value=question, hint=error.hint) from None
    raise UserError("unknown kind of change", key=FLAG, value=question, hint=FORMS)


# ------------------------------------------------------------------------------------------------------ cluster


def _link(text: str, case: Case) -> Change:
    """Parse ``A-B 2x``, ``A-B 200 Mbps`` or ``A-B 5 ms``. Names may contain dashes."""
    places = {*case.cluster.islands, *case.cluster.hosts, *case.cluster.peers}
    for at in re.finditer(r"\s*(?:-|>|–|\s)\s*", text):
        a, rest = text[: at.start()], text[at.end() :]
        for b in sorted(places, key=len, reverse=True):
            if a in places and rest.startswith(b + " "):
                return with_link(case, a, b, rest[len(b) :].strip())
    raise WrongValueError("names no two islands, hosts or devices", nearest(text.split()[0], sorted(places)))


def with_link(case: Case, a: str, b: str, how: str) -> Change:
    """Set the bandwidth (``2x``, ``200 Mbps``) or latency (``5 ms``) between two islands, hosts or devices, both ways.

    A host's uplink or downlink that equalled its fastest link, which is the default, follows that link.
    """
    cluster, changed = case.cluster, _changed(how)
    ones, others = _hosts(cluster, a), _hosts(cluster, b)
    mine = [pair for pair in cluster.links if _joins(*pair, ones, others)]
    if not mine:
        raise WrongValueError("there is no such link", "name two different hosts or islands")
    pipes = {cluster.links[pair].pipe for pair in mine}
    links = {pair: changed(link) if link.pipe in pipes else link for pair, link in cluster.links.items()}
    hosts = {name: _with_uplinks(host, cluster.links, links) for name, host in cluster.hosts.items()}
    one = links[mine[0]]
    figures = {"latency": SECONDS.write(one.latency_s), "bandwidth": BANDWIDTH.write(one.bandwidth_bytes_per_s)}
    if a == b and a in cluster.islands:
        tables = {"island": [{"name": a, **figures}]}
    else:
        ends = [p if p in cluster.islands or p in cluster.hosts else cluster.device(p).host for p in (a, b)]
        tables = {"link": [{"from": ends[0], "to": ends[1], **figures}]}
    return Change(
        what=f"link {a}-{b} {how}",
        case=replace(case, cluster=replace(cluster, links=links, hosts=hosts)),
        lines=toml.dumps(tables).strip(),
    )


def _changed(how: str) -> Callable[[Link], Link]:
    if times := _TIMES.fullmatch(how):
        factor = float(times[1])
        if not factor:
            raise WrongValueError("a link needs a bandwidth above zero", 'write e.g. "0.5x"')
        return lambda link: replace(link, bandwidth_bytes_per_s=link.bandwidth_bytes_per_s * factor)
    if re.fullmatch(r"[\d.]+\s*[a-zµμ]{0,2}s", how):
        latency = SECONDS.parse(how)
        return lambda link: replace(link, latency_s=latency)
    bandwidth = BANDWIDTH.parse(how)
    if not bandwidth:
        raise WrongValueError("a link needs a bandwidth above zero", 'write e.g. "10 Mbps"')
    return lambda link: replace(link, bandwidth_bytes_per_s=bandwidth)


def _joins(s: str, t: str, ones: set[str], others: set[str]) -> bool:
    return s != t and ((s in ones and t in others) or (s in others and t in ones))


def _hosts(cluster: Cluster, place: str) -> set[str]:
    if place in cluster.islands:
        return {name for name, host in cluster.hosts.items() if host.island == place}
    return {place if place in cluster.hosts else cluster.device(place).host}


def _with_uplinks(host: Host, before: Mapping[tuple[str, str], Link], after: Mapping[tuple[str, str], Link]) -> Host:
    def fastest(links: Mapping[tuple[str, str], Link], end: int) -> float:
        mine = [v.bandwidth_bytes_per_s for k, v in links.items() if k[end] == host.name and k[0] != k[1]]
        return max(mine, default=0.0)

    up = fastest(after, 0) if host.up_bytes_per_s == fastest(before, 0) else host.up_bytes_per_s
    down = fastest(after, 1) if host.down_bytes_per_s == fastest(before, 1) else host.down_bytes_per_s
    return replace(host, up_bytes_per_s=up, down_bytes_per_s=down)


def _device(text: str, case: Case) -> Change:
    """Parse ``NAME 2x`` or ``3 at 0.5x``. A number is an index into the run's devices, from 0."""
    found = re.fullmatch(r"(\S+)(?:\s+at)?\s+(\d+(?:\.\d+)?)\s*[x×]", text)
    if found is None or float(found[2]) == 0:
        raise WrongValueError("needs a speed factor", 'write e.g. "device 3 at 0.5x"')
    name, peers = found[1], case.plan.peers
    if name not in peers:
        if not name.isdigit() or int(name) >= len(peers):
            raise WrongValueError(f"no device {name!r} took part", nearest(name, peers))
        name = peers[int(name)]
    return with_device(case, name, float(found[2]))


def with_device(case: Case, peer: str, times: float) -> Change:
    """`peer` computes `times` as fast."""
    speed = case.cluster.device(peer).flops * times
    return Change(
        what=f"device {peer} at {times:.3g}x",
        case=replace(case, faster={**case.faster, peer: case.faster.get(peer, 1.0) * times}),
        lines=f"speed = {FLOPS.show(speed)!r}  # of device {peer}".replace("'", '"'),
    )


# ---------------------------------------------------------------------------------------------------------- job


def has_stages(plan: Plan) -> bool:
    """Whether a replica spans several devices. A pipeline planner may also give each device the whole model."""
    return any(len({*route.devices}) > 1 for route in plan.routes)


def with_codec(case: Case, name: str) -> Change:
    """Use the codec `name`: between the stages of a pipeline, or else for synchronisation."""
    try:
        compress.parse(name)
    except ValueError as error:
        raise WrongValueError(str(error), "see `shoal list compress`") from None
    job, plan = case.job, case.plan
    if has_stages(plan):
        job = job.model_copy(update={"compress": type(job.compress).model_validate({"name": name})})
        micro = plan.micro or job.batch.micro
        plan = replace(plan, codecs=link_codecs.codecs(job, case.cluster, plan.routes, micro))
        return Change(
            what=f"codec {name}",
            case=replace(case, job=job, plan=plan, same=False),
            file="job.toml",
            lines=f'[compress]\nname = "{name}"',
        )
    if not takes_codec(job.mixing.name):
        raise WrongValueError(f"{job.mixing.name} takes no codec", "see docs/slow-links.md for algorithms that do")
    choice = replace(Choice.of(job), codec=name)
    if case.elastic:  # keep the options that the members chose
        algorithm, options = registry.split(plan.sync[0].mixing)
        choice = replace(choice, mixing=algorithm, options={k: v for k, v in options.items() if k != "codec"})
    if plan.pipelined:  # with cheaper synchronisation, the planner may choose another plan
        changed = replanned(case, choice.job(job))
    else:
        changed = replace(case, job=choice.job(job), plan=plan_of(job, case.cluster, plan, choice), same=False)
    return Change(what=f"codec {name}", case=changed, file="job.toml", lines=f'[mixing]\ncodec = "{name}"')


def with_schedule(case: Case, name: str) -> Change:
    """Use the pipeline schedule `name`."""
    registry.strategy("schedule", name)
    if not has_stages(case.plan):
        raise WrongValueError("only a pipeline has a schedule", "try another algorithm instead: mixing.name=gossip")
    job = case.job.with_values({"plan.schedule": name})
    return Change(
        what=f"schedule {name}",
        case=replace(case, job=job, plan=replace(case.plan, schedule=name), same=False),
        file="job.toml",
        lines=f'[plan]\nschedule = "{name}"',
    )


def with_keys(case: Case, folder: RunFolder, overrides: Sequence[str]) -> Change:
    """Override job keys (``KEY=VALUE``) and plan again.

    Raises:
        UserError: an override is invalid.
    """
    given = [override.partition("=")[0].strip() for override in overrides]
    job = relocation.restored(load_stored(folder.job, overrides), folder, given=given)
    return Change(
        what=", ".join(overrides),
        case=replanned(case, job),
        file="job.toml",
        lines="\n".join(_as_lines(overrides)),
    )


def replanned(case: Case, job: Job) -> Case:
    """`case` with `job`, its automatic settings resolved, and a new plan for the case's cluster."""
    job, before = settle(job, case.cluster), case.plan
    if not case.elastic:
        return replace(case, job=job, plan=planning.plan(job, case.cluster), same=False)
    plan = _pooled_plan(job, case.cluster) if is_pooled(job) else placement.planned(job, case.cluster)
    if not (plan.pipelined or before.pipelined) and job.batch.size == case.job.batch.size:
        chosen = None
        if is_adaptive(job) and is_adaptive(case.job):  # keep what the members chose from their measurements
            name, options = registry.split(before.sync[0].mixing)
            chosen = {"name": name, **options, **(job.mixing.extra if name == job.mixing.name else {})}
        plan = with_shares(plan, {route.name: route.share for route in before.routes}, chosen)
    return replace(case, job=job, plan=plan, same=False)


def _pooled_plan(job: Job, cluster: Cluster) -> Plan:
    """The plan that the members of a pooled run would choose if they began now and had all weights."""

    def machine(peer: Peer) -> PoolMachine:
        links = {to: cluster.link(peer, to) for to in cluster.peers if to != peer}
        measured = {to: MeasuredLink(link.latency_s, link.bandwidth_bytes_per_s) for to, link in links.items()}
        return PoolMachine(device=cluster.device(peer), host=cluster.host_of(peer), links=measured)

    machines = {peer: machine(peer) for peer in cluster.peers}
    chosen = placement.Chooser(job).choose(machines, None, steps=job.run.steps, move_s=0.0, missing=lambda *_: 0.0)
    if chosen.plan is None:
        raise UserError(chosen.why, key=FLAG, hint="try another change")
    return chosen.plan


def _as_lines(overrides: Sequence[str]) -> Iterator[str]:
    """``mixing.bucket=1 MiB`` → ``mixing.bucket = "1 MiB"``. Dotted keys belong above all tables."""
    for override in overrides:
        key, _, value = (part.strip() for part in override.partition("="))
        bare = re.fullmatch(r"[-+.\d_e]+|true|false|[\[{\"'].*", value)
        yield f"{key} = {value}" if bare else f'{key} = "{value}"'
