"""Runs and supervises simulated workers on one virtual clock, and records their traces.

    results = Simulation(cluster, seed=1).run(program)

runs ``program(world)`` once for every device of the cluster.

To find races, a simulation can run each computation at a random point of its interval (`fuzz`), delay any message
(`Delay`) and shuffle simultaneous events (`network_seed`). Writing to a tensor while it is being sent raises `Race`.

Not modelled: the CPU time spent on moving bytes and on small operations, disk I/O and the input pipeline.
"""

from __future__ import annotations

import asyncio
import gc
import math
from bisect import bisect_right
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any, Unpack

import torch

from shoal.cluster import Cluster
from shoal.core.world import Members, Peer, World
from shoal.errors import FINISHED, Deadlock, PeerLost, ShoalError
from shoal.simulation.virtual.clock import VirtualLoop, tell
from shoal.simulation.virtual.collective import Collectives
from shoal.simulation.virtual.computations import Lanes
from shoal.simulation.virtual.delivery import Address, Delivery
from shoal.simulation.virtual.faults import (
    DETECTION_S,
    Crash,
    Delay,
    Fault,
    Freeze,
    FullDisk,
    Jitter,
    Partition,
    Sleep,
    Slowdown,
    Strain,
    epochs,
)
from shoal.simulation.virtual.link_failures import LinkFailures
from shoal.simulation.virtual.membership import SimulatedMembership
from shoal.simulation.virtual.speed import Seconds, Speed, slowed
from shoal.simulation.virtual.wire import Wire
from shoal.simulation.virtual.worker import SimulatedWorker
from shoal.simulation.virtual.world import Shared, VirtualWorld
from shoal.utils.trace import SPAN_LIMIT, Event, Trace
from shoal.worlds.inbox import Inbox
from shoal.worlds.peer import Replay, Take, replay_of
from shoal.worlds.seeds import derive
from shoal.worlds.settings import WorldKeywords, WorldSettings
from shoal.worlds.task_group import TaskGroup

type Program[T] = Callable[[World], Coroutine[Any, Any, T]]
CROWD = 100
"""From this many workers on, garbage is collected less often."""


class Simulation:
    """A simulated cluster.

    Args:
        settings: world settings; the keywords in `chosen` override them.
        numeric: compute with real tensors; False selects timing mode.
        network_seed: shuffles simultaneous events; results must not depend on it.
        jitter: how computations depart from their predicted times.
        fuzz: run each computation's function at a random point of its interval (seeded by `network_seed`).
        faults: injected faults and membership changes.
        open: simulate an elastic run, in which members may join, leave and fail.
        expand_collectives: send the ring's messages instead of computing collectives analytically. Implied by `open`
            and by any network model other than ``"fluid"``.
        arrivals: per peer, the results of `recv_any` and `decide` to replay; see `recorded_takes`.
        span_limit: spans kept per peer.
        blocks_below: peers whose parameter buckets are offloaded.
        paces: per peer, a wrapper that alters the predicted durations of its computations.
        wire: charges headers and heartbeats, and hides the links' bandwidths from the workers.
    """

    def __init__(
        self,
        cluster: Cluster,
        settings: WorldSettings | None = None,
        *,
        numeric: bool = True,
        network_seed: int = 0,
        jitter: Jitter | None = None,
        fuzz: bool = False,
        faults: Iterable[Fault] = (),
        open: bool = False,
        expand_collectives: bool = False,
        arrivals: Mapping[Peer, Sequence[Take]] | None = None,
        span_limit: int = SPAN_LIMIT,
        blocks_below: Collection[Peer] = (),
        paces: Mapping[Peer, Callable[[Seconds], Seconds]] | None = None,
        wire: Wire | None = None,
        **chosen: Unpack[WorldKeywords],
    ) -> None:
        self.settings = replace(settings or WorldSettings(), **chosen)
        self.cluster, self.numeric, self.network_seed = cluster, numeric, network_seed
        self.jitter, self.fuzz = jitter or Jitter(), fuzz
        self.faults, self.open, self.span_limit = tuple(faults), open, span_limit
        self.expand_collectives = expand_collectives or open or self.settings.network != "fluid"
        self.arrivals, self.blocks_below, self.paces = arrivals or {}, blocks_below, paces or {}
        self.wire = wire
        self.traces: dict[Peer, Trace] = {}
        """Each peer's trace of the last run."""
        self.now = 0.0
        """Virtual seconds that the last run took."""
        self.moments = 0
        """Number of loop events in the last run."""

    def run[T](
        self, program: Program[T], *, peers: Sequence[Peer] | None = None, return_exceptions: bool = False
    ) -> dict[Peer, T]:
        """Run ``program(world)`` on every peer until all have returned, and return each peer's result.

        Tasks that a program has spawned and not awaited are awaited before its result counts. A peer whose `Crash` was
        planned has no result.

        Args:
            peers: the devices that take part; all by default. A `Join` may bring others.
            return_exceptions: continue when a worker fails, and return its exception (`PeerLost` after a crash) as its
                result. Otherwise the first failure ends the run and is raised, with a note that names the worker.

        Raises:
            Deadlock: no event is pending, but some workers have not returned. Lists their waits.
        """
        threads, thresholds = torch.get_num_threads(), gc.get_threshold()
        torch.set_num_threads(self.settings.threads)
        if not self.numeric or len(self.cluster.peers) >= CROWD:
            # With a thousand workers, garbage collection takes longer than the simulation itself. Without tensors
            # there is little to collect.
            gc.set_threshold(20_000, 10, 1_000)
        loop = VirtualLoop(tie_seed=derive(self.network_seed, "ties"))
        try:
            run = _Run(self, loop, program, peers or self.cluster.peers, return_exceptions)
            self.traces = run.traces
            main = loop.create_task(run.main(), name="simulation")
            try:
                return loop.run_until_complete(main)
            except BaseException:
                if not main.done():  # a defect or Ctrl-C broke the loop itself
                    main.cancel()
                    loop.run_until_complete(asyncio.wait([main]))
                raise
        finally:
            self.now, self.moments = loop.time(), loop.events
            loop.close()
            torch.set_num_threads(threads)
            gc.set_threshold(*thresholds)


def recorded_takes(events: Iterable[Event]) -> dict[Peer, list[Take]]:
    """Extract the results of `recv_any` and `decide` from an event log, as `arrivals` for `Simulation`."""
    takes: dict[Peer, list[Take]] = {}
    for event in events:
        f = event.fields
        if event.kind == "take":
            takes.setdefault(event.peer, []).append((f["message_kind"], f["source"], f["step"], _tuples(f["part"])))
        elif event.kind == "decision":
            takes.setdefault(event.peer, []).append((f["what"], "", f["choice"], ()))
    return takes


def _tuples(part: Any) -> Any:
    """Restore the tuples that JSON turned into lists."""
    return tuple(map(_tuples, part)) if isinstance(part, (list, tuple)) else part


class _Run[T](Shared):
    """One call of `Simulation.run`; the `Supervisor` of its workers."""

    def __init__(
        self, simulation: Simulation, loop: VirtualLoop, program: Program[T], peers: Sequence[Peer], keep_going: bool
    ) -> None:
        self.simulation, self.loop = simulation, loop
        self._program, self._keep_going = program, keep_going
        delays = [fault for fault in simulation.faults if isinstance(fault, Delay)]
        link_faults = Delay, Partition, Strain
        named = [*peers, *(fault.peer for fault in simulation.faults if not isinstance(fault, link_faults))]
        for peer in (*named, simulation.jitter.straggler):
            if peer is not None:
                simulation.cluster.device(peer)  # refuses a misspelt name
        self.post = Delivery(
            loop,
            simulation.cluster,
            delays,
            network=simulation.settings.network,
            network_seed=simulation.network_seed,
        )
        self._collectives = Collectives(
            loop,
            self.post,
            numeric=simulation.numeric,
            deadline=simulation.settings.wait_deadline,
        )
        self.addresses: dict[Peer, Address] = {}
        self.collectives = None if simulation.expand_collectives else self._collectives
        self.wire = simulation.wire
        self.numeric, self.seed = simulation.numeric, simulation.settings.seed
        self.traces: dict[Peer, Trace] = {}
        self.replays: dict[Peer, Replay] = {}
        self._workers: list[SimulatedWorker[T]] = []  # all ever started; a rejoined peer appears twice
        self._watchers: list[asyncio.Task[None]] = []
        self._left = 0  # workers that have not exited
        self._epochs = epochs(peers, simulation.faults)
        self._epoch = self._epochs[0]  # the newest that any worker has reached
        self._finished: asyncio.Future[None] = loop.create_future()
        faults, settings = simulation.faults, simulation.settings
        self._membership = SimulatedMembership(self, self._epoch.peers, faults, settings) if simulation.open else None
        on_healed = self._membership.healed if self._membership else lambda: None
        LinkFailures(self, faults, on_healed=on_healed)
        loop.on_stuck = self._stuck

    async def main(self) -> dict[Peer, T]:
        self._plan_faults()
        self._begin(self._epoch, self._epoch.peers)
        try:
            await self._finished
        finally:
            for watcher in self._watchers:
                watcher.cancel()
            await asyncio.wait(self._watchers)
        ended = [worker for worker in self._workers if self._keep_going or not worker.crashed]
        return {worker.peer: worker.outcome for worker in ended}  # pyright: ignore[reportReturnType]

    def members_at(self, t: int) -> Members:
        """The members at step `t`. The first worker to reach an epoch starts the peers that join in it."""
        members = self._epochs[bisect_right(self._epochs, t, key=lambda members: members.since) - 1]
        if members.epoch > self._epoch.epoch and not self._finished.done():
            before, self._epoch = self._epoch, members
            self._begin(members, [peer for peer in members.peers if peer not in before.peers])
        return members

    def running(self) -> list[SimulatedWorker[T]]:
        return [worker for worker in self._workers if worker.running]

    def arrive(self, peer: Peer) -> None:
        if not self._finished.done() and all(worker.peer != peer for worker in self.running()):
            self._begin(self._epoch, [peer])

    def _begin(self, members: Members, peers: Iterable[Peer]) -> None:
        for peer in peers:
            if peer in self.addresses:
                for other in self._workers:
                    other.address.inbox.greet(peer)
            worker = self._new_worker(peer, members)
            address = "" if self.wire is None else self.wire.start(peer, self.loop.time())
            if self._membership is not None:
                self._membership.welcome(worker, address)
            self.addresses[peer] = worker.address
            self._workers.append(worker)
            self._left += 1
            self._watchers.append(self.loop.create_task(self._watch(worker), name=f"watch {peer}"))

    def _new_worker(self, peer: Peer, members: Members) -> SimulatedWorker[T]:
        simulation, loop, faults = self.simulation, self.loop, self.simulation.faults
        device, tasks = simulation.cluster.device(peer), TaskGroup(loop)
        trace = self.traces.setdefault(peer, Trace(span_limit=simulation.span_limit))
        sleep = Sleep([f for f in faults if isinstance(f, Freeze) and f.peer == peer])
        deadline = simulation.settings.wait_deadline
        inbox = Inbox(loop, peer, members, deadline=deadline, call_later=loop.call_idle, open=simulation.open)
        disk = [f for f in faults if isinstance(f, FullDisk) and f.peer == peer]
        address = Address(peer, inbox, trace, sleep, disk=disk)
        factor = simulation.jitter.factors(peer)
        seconds: Seconds = Speed(device, trace, factor, blocks_below=peer in simulation.blocks_below)
        seconds = slowed(seconds, [f for f in faults if isinstance(f, Slowdown) and f.peer == peer])
        if peer in simulation.paces:
            seconds = simulation.paces[peer](seconds)
        fuzz = Random(derive(simulation.network_seed, "fuzz", peer)).random if simulation.fuzz else None
        cpu = torch.device("cpu")
        lanes = Lanes(loop, trace, peer, seconds=seconds, sleep=sleep, seed=self.seed, device=cpu, fuzz=fuzz)
        crashes = [f for f in faults if isinstance(f, Crash) and f.peer == peer]
        steps = [crash.step for crash in crashes if crash.step is not None and crash.step >= members.since]

        def on_step(step: int) -> None:
            if step >= min(steps):
                self.crash(worker)

        replay = self.replays.setdefault(peer, replay_of(simulation.arrivals.get(peer, ())))
        world = VirtualWorld(
            self, address, lanes, tasks, members=members, replay=replay, on_step=on_step if steps else None
        )
        worker: SimulatedWorker[T] = SimulatedWorker(peer, world, address, lanes, tasks, sleep)
        return worker

    async def _watch(self, worker: SimulatedWorker[T]) -> None:
        """Run one worker to its end."""
        main = worker.tasks.spawn(self._program(worker.world), "main")
        try:
            await worker.tasks.over
            worker.outcome = main.result()
        except asyncio.CancelledError:
            if not main.cancelled():
                raise  # the run is over
            worker.outcome = ShoalError("its program cancelled itself")
        except Exception as error:
            worker.outcome = error
        finally:
            worker.running = False
            await worker.tasks.wind_up()
        self._ended(worker)

    def _ended(self, worker: SimulatedWorker[T]) -> None:
        """Handle the exit of `worker`, after all its tasks have ended."""
        error = worker.outcome if isinstance(worker.outcome, Exception) else None
        if error is not None and not worker.crashed:
            error.add_note(f"in worker {worker.peer!r} at {self.loop.time():.6f} s")
            if not self._keep_going and not self._finished.done():
                self._finished.set_exception(error)
        if worker.world.roster is not None:
            worker.world.roster.close()
        if not worker.crashed and not (error is None and worker.left and not self.simulation.open):
            why = FINISHED if error is None else f"has failed: {type(error).__name__}: {error}"
            self._announce(worker, why)
        self._left -= 1
        if self._left == 0 and not self._finished.done():
            self._finished.set_result(None)

    def _announce(
        self, worker: SimulatedWorker[T], why: str, stranded: Sequence[Any] = (), *, after: float = DETECTION_S
    ) -> None:
        """Report the exit of `worker` to the others, once everything that it sent has arrived."""
        when = max(self.loop.time() + after, math.nextafter(worker.address.last_arrival, math.inf))

        def find_out(_: object) -> None:
            for transfer in stranded:
                tell(transfer.done, error=PeerLost(worker.peer, transfer.message.tag.step, why))
            self.lose([other for other in self._workers if other.running], worker, why)

        self.loop.at(when, find_out, None)

    def lose(self, workers: Sequence[SimulatedWorker[T]], gone: SimulatedWorker[T], why: str) -> None:
        if self.addresses[gone.peer] is not gone.address:
            return  # it has rejoined
        now, awake = self.loop.time(), []
        for worker in workers:
            wakes = worker.sleep.awake(now)
            if wakes > now:
                then = math.nextafter(wakes, math.inf)
                self.loop.at(then, lambda worker: self.lose([worker], gone, why), worker)
            else:
                worker.address.inbox.lose(gone.peer, why)
                awake.append(worker.peer)
                if worker.world.roster is not None:
                    is_told = gone.done and self._is_connected(gone, worker)
                    (worker.world.roster.ended if is_told else worker.world.roster.lost)(gone.peer, why)
        self._collectives.lose(gone.peer, awake, why)

    def _is_connected(self, gone: SimulatedWorker[T], other: SimulatedWorker[T]) -> bool:
        """Whether `gone` could say to `other` that it is leaving."""
        roster = gone.world.roster
        return roster is not None and other.peer in roster.here and not self.post.apart(gone.peer, other.peer)

    # ------------------------------------------------------------------------------------------------ faults

    def _plan_faults(self) -> None:
        for fault in self.simulation.faults:
            if isinstance(fault, Crash) and fault.at is not None:
                self.loop.at(fault.at, self._crash_running, fault)
            if isinstance(fault, Freeze):
                self.after_silence(fault.at, fault.seconds, partial(self._fall_silent, fault))

    def after_silence(self, since: float, seconds: float, then: Callable[[str], None]) -> None:
        def check(silent_s: float) -> None:
            members = [worker.world for worker in self.running() if len(worker.world.peers) > 1]
            tolerated_s = min((world.tolerated_s for world in members), default=0.0)
            if tolerated_s <= silent_s:
                then(f"silent for {silent_s:g} s")
            else:
                check_after(tolerated_s)

        def check_after(silent_s: float) -> None:
            if silent_s <= seconds:
                self.loop.at(since + silent_s, check, silent_s)

        check_after(self.simulation.settings.peer_deadline)

    def _running(self, peer: Peer) -> list[SimulatedWorker[T]]:
        return [worker for worker in self._workers if worker.peer == peer and worker.running]

    def _crash_running(self, crash: Crash) -> None:
        for worker in self._running(crash.peer):
            self.crash(worker, silent=crash.silent)

    def crash(self, worker: SimulatedWorker[T], *, silent: bool = False) -> None:
        """Kill `worker`. With `silent` its machine does not close the connections either."""
        if not worker.running or worker.crashed:
            return
        worker.crashed = True
        worker.lanes.close()
        stranded = self.post.cut_off(worker.address)
        worker.tasks.stop(PeerLost(worker.peer, 0, f"crashed as planned at {self.loop.time():g} s"))
        if silent:
            self.after_silence(
                self.loop.time(), math.inf, partial(self._announce, worker, stranded=stranded, after=0.0)
            )
        else:
            self._announce(worker, "its connection closed", stranded)

    def _fall_silent(self, freeze: Freeze, why: str) -> None:
        """Time out a frozen peer. On waking, it finds its connections closed."""
        for frozen in self._running(freeze.peer):
            others = [worker for worker in self._workers if worker.running and worker is not frozen]
            self.lose(others, frozen, why)
            self.loop.at(freeze.at + freeze.seconds, self._wake_up_alone, frozen)

    def _wake_up_alone(self, frozen: SimulatedWorker[T]) -> None:
        for worker in self._workers:
            if frozen.running and worker.peer != frozen.peer:
                self.lose([frozen], worker, "closed the connection after hearing nothing")
        if self._membership is not None:
            self._membership.wake(frozen)

    def _stuck(self) -> None:
        """End the run with a deadlock report."""
        if self._finished.done():
            return
        running = [worker for worker in self._workers if worker.running]
        waits = [worker.waiting(self._collectives.waiting(worker.peer)) for worker in running]
        more = f"\n  and {len(waits) - 20} more" if len(waits) > 20 else ""
        text = f"deadlock at {self.loop.time():g} s:\n  " + "\n  ".join(waits[:20]) + more
        self._finished.set_exception(Deadlock(text))
