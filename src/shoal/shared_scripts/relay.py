"""Carries the reports of a script's steps to the other members' scripts. Their content means nothing to the workers."""

from __future__ import annotations

import sys
from collections.abc import Container
from contextlib import suppress

import torch

from shoal.core.decisions import all_to_all
from shoal.core.world import Message, Payload, Peer, Tag, World, dense
from shoal.errors import PeerLost
from shoal.shared_scripts.channel import Channel

REPORT = "script-report"
LAST_REPORT = "script-last-report"


class ReportRelay:
    """One worker's part, in a run of so many `steps`.

    Reports travel in the background, and a failure may lose some. Those of the last step are exchanged before the run
    ends, and again whenever the final model is handed over.
    """

    def __init__(self, world: World, channel: Channel, steps: int) -> None:
        self._world = world
        self._channel = channel
        self._last_step = steps - 1
        self._last_report = b""

    def publish(self, step: int) -> None:
        """Send the report of `step`, which the script has just answered."""
        report = self._channel.own_report()
        if step == self._last_step:
            self._last_report = report
        elif report:
            self._send(step, report, left_out=self._world.members.bypassed)

    def publish_parting(self, done: int) -> None:
        """Send the report, if any, of a script that stops after `done` steps. It counts as the last step's."""
        if report := self._channel.own_report():
            self._last_report = report
            if done <= self._last_step:
                self._send(self._last_step, report)

    def _send(self, step: int, report: bytes, *, left_out: Container[Peer] = ()) -> None:
        world = self._world
        body = _packed(report)
        for peer in world.peers:
            if peer != world.me and peer not in left_out:
                world.spawn(send_if_there(world, peer, Tag(REPORT, step), body), REPORT)

    def deliver(self) -> None:
        """Give the script the reports that have arrived."""
        for message in self._world.inbox(REPORT):
            self._deliver(message)
        self._world.discard(REPORT, before_step=sys.maxsize)

    async def exchange_last(self, world: World) -> None:
        """All peers of `world` call this after the last step."""
        tag = Tag(LAST_REPORT, self._last_step, (world.members.epoch,))
        for message in (await all_to_all(world, world.peers, tag, _packed(self._last_report))).values():
            self._deliver(message)
        self.deliver()

    def _deliver(self, message: Message) -> None:
        for tensor in message.body.tensors[:1]:
            if tensor.dtype == torch.uint8:
                self._channel.deliver(message.tag.step, message.source, tensor.numpy().tobytes())


async def send_if_there(world: World, peer: Peer, tag: Tag, body: Payload) -> None:
    with suppress(PeerLost):
        await world.send(peer, tag, body)


def _packed(report: bytes) -> Payload:
    return dense(torch.frombuffer(bytearray(report), dtype=torch.uint8)) if report else Payload((), 0)
