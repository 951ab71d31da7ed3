"""A self-contained HTML page about a run: ``shoal report``.

`gather` reads the run's logs into a `Told`, `document` renders it, and `write_page` does both. Text from users and
models enters the page only through `element.tag`, which escapes it.
"""

from shoal.analysis.report.page.content import gather
from shoal.analysis.report.page.document import document, write_page

__all__ = ["document", "gather", "write_page"]
