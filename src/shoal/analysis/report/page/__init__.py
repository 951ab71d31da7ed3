"""A self-contained HTML page about a run: ``shoal report``. Serving it while the run trains belongs to
`shoal.analysis.report.live`.

`gather` reads the run's logs into a `Told`, `document` renders it, and `write_page` does both. Text from users and
models enters the page only through `element.tag`, which escapes it.
"""
