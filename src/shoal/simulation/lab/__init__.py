"""A network emulator on one machine: a network namespace per host, with the links that the cluster file describes. It
runs real processes in real time, unlike `shoal.simulation.virtual`.

`up` starts the network and returns a `Lab`. Ordinary processes started with `Lab.command` run on one of its hosts and
see only its links. One process, the switch, holds a TUN device in every namespace and moves the packets. The namespaces
are anonymous, so nothing outlives the switch and the hosts' processes. If the switch itself is killed, those processes
keep running without a network until `Lab.down`. Linux only.
"""

from shoal.simulation.lab.lab import Lab, find, running, start, up
from shoal.simulation.lab.layout import MEETING_PORT, Settings
from shoal.simulation.lab.script import Change, load_script

__all__ = ["MEETING_PORT", "Change", "Lab", "Settings", "find", "load_script", "running", "start", "up"]
