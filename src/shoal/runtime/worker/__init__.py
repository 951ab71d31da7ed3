"""The worker: one peer's whole training run as ordinary ``async def`` code on its `World`. It only puts the loop, the
step and their plug-ins together, and is the one part of `shoal.runtime` that imports `shoal.elastic`.

The caller chooses the world; `work` is the same in processes and in virtual time.
"""

from shoal.runtime.loop.folder import RunFolder
from shoal.runtime.loop.reporting import Outcome, Report
from shoal.runtime.worker.worker import work

__all__ = ["Outcome", "Report", "RunFolder", "work"]
