"""One HTML file about a run, which needs nothing beside it: ``shoal report``.

`gather` reads the run's logs into a `Told`, `document` makes the page of it, `write_page` does both. Texts of people
and models get into the page by `element.tag` alone, which keeps them text.
"""

from shoal.analysis.report.page.content import Told, gather
from shoal.analysis.report.page.document import document, write_page

__all__ = ["Told", "document", "gather", "write_page"]
