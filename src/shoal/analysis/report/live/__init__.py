"""Live view of a run: ``shoal watch``. The page's content and layout are in `shoal.analysis.report.page`.

`await_run` waits for a run to begin and returns a `Follower`, which reads the run's files as they grow and keeps the
content of its page (`shoal.analysis.report.page`) up to date. `watch_page` serves that page, with updates, to a browser
on this machine; `watch_text` shows the run in a terminal.
"""
