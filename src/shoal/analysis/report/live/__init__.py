"""Live view of a run: ``shoal watch``.

`await_run` waits for a run to begin and returns a `Follower`, which reads the run's files as they grow and keeps the
content of its page (`shoal.analysis.report.page`) up to date. `watch_page` serves that page, with updates, to a browser
on this machine; `watch_text` shows the run in a terminal.
"""

from shoal.analysis.report.live.following import Follower
from shoal.analysis.report.live.server import Server
from shoal.analysis.report.live.shown import Shown
from shoal.analysis.report.live.terminal import watch_text
from shoal.analysis.report.live.watching import await_run, watch_page

__all__ = ["Follower", "Server", "Shown", "await_run", "watch_page", "watch_text"]
