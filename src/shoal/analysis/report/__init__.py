"""What a user sees of a run: live progress, metrics, the final summary and the timeline. Finding the causes of a slow
run belongs to `shoal.analysis.explain`."""

from shoal.analysis.report.metrics import Metrics
from shoal.analysis.report.progress import Display, Live, Progress, display
from shoal.analysis.report.summary import Summary, summarize
from shoal.analysis.report.timeline import write_timeline

__all__ = ["Display", "Live", "Metrics", "Progress", "Summary", "display", "summarize", "write_timeline"]
