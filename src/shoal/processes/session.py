"""Runs one worker inside its process: sets up its world, logs and memory budget, and returns its outcome.

Used by workers of Shoal's own launcher (`shoal.processes.child`) and by those of torchrun, Slurm and the like
(`shoal.processes.external.torchrun`).
"""

from __future__ import annotations

import io
import secrets
import warnings
import zlib
from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import torch

from shoal.club import cache_space
from shoal.club.shard_files import ShardFiles, has_shards
from shoal.cluster import Cluster
from shoal.compress._fused import load_kernels
from shoal.core.pass_times import computation_s
from shoal.core.plan import Plan
from shoal.core.world import Link, Peer
from shoal.devices import heap
from shoal.devices.gpu import is_out_of_memory, limit_memory, precision_on, prefers_float16, release_cache
from shoal.elastic.layout import is_pooled
from shoal.errors import Notice, UserError
from shoal.job import AUTO
from shoal.planners.memory.overhead import compresses_gradients
from shoal.preparation import consent
from shoal.preparation.prepare import Prepared
from shoal.preparation.resources import has_tight_heap, less_launcher, less_overhead, traffic_byte_s, with_speed
from shoal.processes.log_reader import OF_A_STEP, REPLAYED
from shoal.processes.logs import EventLog, event_line, last_session, read_events, span_file, write_spans
from shoal.processes.mailbox import FolderMailbox
from shoal.processes.messages import PlanTooLarge
from shoal.processes.monitors import ActivityReports, DiskWatch, PeakMemory, checkpoint_bytes, report_stopping
from shoal.processes.self_test import secure
from shoal.runtime.loop.settings import Order, stored
from shoal.runtime.step.generation import can_generate
from shoal.runtime.worker import Outcome, Report, RunFolder, work
from shoal.utils.files import write_whole
from shoal.utils.trace import Event, Trace
from shoal.worlds import fast_links
from shoal.worlds.process import ProcessWorld, run_open, run_process
from shoal.worlds.rendezvous import Coordinator
from shoal.worlds.settings import WorldSettings

if TYPE_CHECKING:
    from shoal.club.member import Member

START_SECONDS = 60.0
SECONDS_PER_WORKER = 10.0
"""Rendezvous timeout. Many workers on few cores are slow to import torch; a supervising launcher still detects a
failed start at once."""
MOST_LINES = 20_000
"""Limit on the spans, and on the events, that a member shares: about 300 kB after compression."""
MOST_BYTES = 32_000_000
"""Limit on a received log after decompression."""
_SEPARATOR = "\0"


def run_session(
    prepared: Prepared,
    peer: str,
    *,
    through: Coordinator | Member,
    device: torch.device,
    tell: Callable[[Report], None],
    should_stop: Callable[[], bool],
    paced: bool = False,
    emulated: bool = False,
    only_chat: bool = False,
) -> Outcome:
    """Run `peer` until the run ends or is stopped, logging its events and spans to the run folder.

    Args:
        through: how it finds its peers. A coordinator's attempt ID is shared by all peers and differs for each start.
        paced: computations take the time of the peer's device in the cluster file.
        emulated: it runs on a host of a lab.
        only_chat: answer prompts with the newest checkpoint, without training or logging.

    Raises:
        ShoalError: what the worker or its world raised.
        PlanTooLarge: the GPU ran out of memory.
        UserError: the GPU fails its self-test, or the members of an elastic run have rejected this machine.
    """
    job = prepared.job
    plan = prepared.plan.for_worker(peer)
    own_device = prepared.cluster.device(peer)
    if only_chat:  # as a run that is stopped at once, so that it neither evaluates nor saves
        job = job.with_values({"run.steps": job.run.steps + 1, "run.on_failure": "stop", "run.serve": True})
    member = None if isinstance(through, Coordinator) else through
    session = through.attempt if isinstance(through, Coordinator) else secrets.token_hex(8)

    if job.model.pretrained is not None and job.data.source != "images":
        heap.keep_few_kernels()
    if device.type == "cpu" and peer in plan.peers and any(s.memory != "resident" for s in plan.segments_of(peer)):
        heap.use_huge_pages()
    pooled = (member is not None or job.run.on_failure == "continue") and is_pooled(job)
    own_float16 = job.run.precision == AUTO and prefers_float16(device)
    precision = "float16" if own_float16 else precision_on(device, job.run.precision)
    if fallback := secure(device, precision, job):
        tell(Report(kind="note", fields={"step": 0, "text": fallback}))
    cluster = prepared.cluster
    if pooled and member is not None:
        cluster = with_speed(cluster, peer, device, job.run.threads or 1, "float32" if fallback else precision)
        cluster = less_overhead(cluster, pretrained=job.model.uses_transformers, joined=prepared.joined)

    if member is not None:
        tell = DiskWatch(prepared.folder.root, checkpoint_bytes(job, plan), tell)
        if device.type == "cpu" and not pooled and compresses_gradients(job):
            load_kernels(sum(piece.numel for block in plan.blocks for piece in block.slices))

    local_bytes = checkpoint_bytes(job, plan) * len(prepared.workers)
    spare_bytes = partial(cache_space.room_beside, prepared.folder, job.run.keep, local_bytes)
    is_elastic = member is not None or job.run.on_failure == "continue"
    shards = ShardFiles(job, spare_bytes) if is_elastic and has_shards(job) else None
    planned_bytes = [0.0 if pooled else plan.planned_bytes(peer)]

    def check_plan(proposed: Plan) -> None:
        planned_bytes[0] = proposed.planned_bytes(peer) if peer in proposed.peers else 0.0
        consent.check_plan(proposed, consent.named_in(job), job.base)  # what the job names was allowed on joining

    async def program(world: ProcessWorld) -> Outcome:
        if not world.open and peer != world.members.leader:
            return await train(world)
        reporting = world.spawn(report_stopping(job, trace, should_stop, tell), "report stopping")
        try:
            return await train(world)
        finally:
            reporting.cancel()

    async def train(world: ProcessWorld) -> Outcome:
        if member is not None:
            member.attach(world)
        paths = _paths(world, prepared, hosted=member is not None)
        return await work(
            world,
            job,
            plan,
            folder=prepared.folder,
            resume=prepared.resume,
            tell=lambda report: tell(_with_paths(report, paths)),
            show_activity=ActivityReports(tell),
            should_stop=lambda: should_stop() or bool(member and member.turned_away),
            cluster=cluster,
            check_plan=check_plan,
            weights=member and member.weights(world),
            shards=shards,
            spare_bytes=spare_bytes,
            logs=member and MemberLogs(prepared.folder, peer, trace, local=prepared.workers),
            local_workers=member and prepared.workers,
            ledger=member and member.ledger,
            last_step=-1 if only_chat else None,
            mailbox=mailbox,
            serve=job.run.serve,
            byte_s=0.0 if member is None else traffic_byte_s(job, plan, device),
            drops_steps=world.can_abandon_transfers,
            is_host=member is not None and member.is_host,
            keep_s=0.0 if member is None else member.keep_s,
            ends_run=lambda: member is not None and member.ends_run(),
            take_order=lambda: member and stored(Order, prepared.folder.order),
            run_clock=member and member.run_clock,
            is_expelled=lambda peer: member is not None and member.is_expelled(peer),
            on_work=lambda work: None if member is None else member.doing.note_work(work),
            on_rest=partial(_rest, mailbox),
        )

    offer = own_device if member is None else less_launcher(prepared.cluster).device(peer)
    limit_memory(device, offer.memory_bytes)
    budget = within_offer(plan, offer.memory_bytes, device) if pooled else within_plan(plan, peer, device)
    logs = nullcontext(Trace()) if only_chat else logged(prepared, peer, session, device, member and member.doing)
    in_stages = pooled or (plan.pipelined and can_generate(plan.routes[0]))
    prompts = FolderMailbox(prepared.folder.root) if in_stages else nullcontext()
    with _naming_planned_memory(lambda: planned_bytes[0]), logs as trace, budget, prompts as mailbox:
        if isinstance(through, Coordinator):
            return run_process(
                program,
                WorldSettings.of(job),
                me=peer,
                peers=plan.peers,
                coordinator=through,
                device=device,
                digest=plan.digest(),
                elastic=job.run.on_failure == "continue",
                site=fast_links.site_of(job, prepared.cluster, peer, emulated=emulated),
                trace=trace,
                start_deadline=max(START_SECONDS, SECONDS_PER_WORKER * len(plan.peers)),
                links=_predicted(prepared.cluster, peer),
                seconds=partial(computation_s, own_device) if paced else None,
            )
        through.doing.trace = trace
        outcome = run_open(
            program,
            WorldSettings.of(job),
            links=through.links,
            known=through.known,
            founder=through.founder,
            host=through.host,
            site=fast_links.site_of_member(job),
            device=device,
            trace=trace,
        )
    if through.turned_away:
        raise UserError(
            through.turned_away, hint="ask a member; what this machine has trained is in its last checkpoint"
        )
    return outcome


def _rest(mailbox: FolderMailbox | None) -> None:
    """Give back the memory of a model that has been dropped, and take no more prompts for it."""
    heap.release()
    release_cache()
    if mailbox is not None:
        mailbox.close()


@contextmanager
def _naming_planned_memory(planned_bytes: Callable[[], float]) -> Iterator[None]:
    try:
        yield
    except RuntimeError as error:
        if is_out_of_memory(error):
            raise PlanTooLarge(str(error), planned_bytes()) from error
        raise


def _paths(world: ProcessWorld, prepared: Prepared, *, hosted: bool) -> str:
    """How this run's tensors travel, for the user; empty for a single worker."""
    gpus = world.device.type != "cpu"
    if hosted:
        remote = fast_links.ordinary_path("iroh", gpus=gpus)
        return f"{world.paths} within this machine; {remote} to others" if world.paths else remote
    ordinary = fast_links.ordinary_path(prepared.job.run.transport, gpus=gpus)
    return (world.paths or ordinary) if len(prepared.workers) > 1 else ""


def _with_paths(report: Report, paths: str) -> Report:
    if report.kind != "start" or not paths:
        return report
    notes = [f"links: {paths}", *report.fields.get("notes", ())]
    return report.with_fields({"links": paths, "notes": notes})


def within_plan(plan: Plan, peer: str, device: torch.device) -> AbstractContextManager[object]:
    """Keeps the heap of a CPU worker within the memory that `plan` predicts for it."""
    load = plan.prediction.loads.get(peer) if plan.prediction is not None and plan.pipelined else None
    budget = plan.costs.memory_of(peer) if load is None else load.memory_bytes
    return _within(budget, device, tight=has_tight_heap(plan, peer))


def within_offer(plan: Plan, offer_bytes: float, device: torch.device) -> AbstractContextManager[object]:
    """Keeps the heap of a pool's CPU worker within its offer. Its stage may change, so the offer counts as tight unless
    it could hold all of the first `plan`."""
    tight = offer_bytes < sum(map(plan.planned_bytes, plan.peers))
    return _within(offer_bytes, device, tight=tight)


def _within(nbytes: float, device: torch.device, *, tight: bool) -> AbstractContextManager[object]:
    return heap.within(nbytes + heap.build_bytes(), tight=tight) if device.type == "cpu" else nullcontext()


@contextmanager
def logged(
    prepared: Prepared, peer: str, session: str, device: torch.device, also: Callable[[Event], None] | None = None
) -> Iterator[Trace]:
    """A trace that is logged to the run folder while entered.

    Args:
        session: the session's name in the logs.
        device: where the worker computes.
        also: an extra callback for each event.
    """
    warnings.simplefilter("ignore", Notice)  # the planning process has already shown them
    folder = prepared.folder
    log = EventLog(folder.events(peer), session=session)
    peak_memory = PeakMemory(device)

    def note(event: Event) -> None:
        log(event)
        if also is not None:
            also(event)
        if memory_event := peak_memory(event):
            log(memory_event)

    trace = Trace(on_event=note)
    with closing(log), span_file(folder.spans(peer), trace):
        yield trace
        if memory_event := peak_memory.news():
            log(memory_event)


class MemberLogs:
    """Packs a member's recent events and spans for the other members, and stores theirs beside its own.

    A `shoal.runtime.loop.log_exchange.SharedLogs`.

    Args:
        trace: of the worker `me`.
        local: the workers that write their logs to `folder` themselves.
    """

    def __init__(self, folder: RunFolder, me: Peer, trace: Trace, *, local: Collection[Peer]) -> None:
        self._folder = folder
        self._me = me
        self._trace = trace
        self._local = local

    def pack(self) -> bytes:
        spans = self._trace.spans[-MOST_LINES:]
        text = io.StringIO()
        since = spans[0].stop if len(spans) == MOST_LINES else 0.0
        events = last_session({self._me: read_events(self._folder.events(self._me))})[self._me]
        kept = [e for e in events if e.kind not in REPLAYED and (e.at >= since or e.kind not in OF_A_STEP)]
        text.writelines([*map(event_line, kept[-MOST_LINES:]), _SEPARATOR])
        write_spans(text, spans)
        return zlib.compress(text.getvalue().encode())

    def store(self, peer: Peer, packed: bytes) -> None:
        if peer in self._local or Path(peer).name != peer:
            return
        with suppress(zlib.error, ValueError, OSError):  # the run has finished, and its result is saved
            stream = zlib.decompressobj()
            events, spans = stream.decompress(packed, MOST_BYTES).decode().split(_SEPARATOR)
            if stream.eof:
                write_whole(self._folder.events(peer), events)
                write_whole(self._folder.spans(peer), spans)


def _predicted(cluster: Cluster, peer: str) -> dict[str, Link]:
    """The links from `peer` according to the cluster file, used until they are measured."""
    links = {other: cluster.link(peer, other) for other in cluster.peers if other != peer}
    return {other: Link(link.latency_s, link.bandwidth_bytes_per_s) for other, link in links.items()}
