"""A run while it goes on: ``shoal watch``.

`await_run` waits for a run to begin and gives a `Follower` of it, which reads what the run adds to its files and knows
what the page of `shoal.analysis.report.page` would show. `watch_page` serves that page to a browser of this machine
and tells it
what changes; `watch_text` shows the run in a terminal.
"""

from shoal.analysis.report.live.following import Follower
from shoal.analysis.report.live.server import Server
from shoal.analysis.report.live.shown import Shown
from shoal.analysis.report.live.terminal import watch_text
from shoal.analysis.report.live.watching import await_run, watch_page

__all__ = ["Follower", "Server", "Shown", "await_run", "watch_page", "watch_text"]
