"""The manual's site in a browser, as `make site` has built it."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from browser import Browser, chromium
from offline import unavailable

SITE = Path(__file__).parents[2] / "build" / "site"
SEARCH = "[...document.querySelectorAll('body *')].find(each => each.shadowRoot)?.shadowRoot"
"""The search's own document."""
OUT_OF_MEMORY = "/docs/large-models.html#out-of-memory"

pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Browser, str]]:
    """A browser, and the site's address."""
    if not SITE.is_dir():
        unavailable("needs make site")
    handler = partial(SimpleHTTPRequestHandler, directory=SITE)
    with (
        chromium(tmp_path_factory.mktemp("profile")) as browser,
        ThreadingHTTPServer(("127.0.0.1", 0), handler) as server,
    ):
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield browser, f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.mark.parametrize(
    ("words", "remedy"),
    [
        ("out of memory", OUT_OF_MEMORY),
        ("OOM", OUT_OF_MEMORY),
        ("CUDA out of memory", OUT_OF_MEMORY),
        ("too little memory", OUT_OF_MEMORY),
        ("no member could be reached", "/docs/troubleshooting.html#no-member-could-be-reached-or-no-member-answers"),
        ("this model is gated", "/docs/troubleshooting.html#this-model-is-gated"),
    ],
)
def test_a_search_for_an_error_finds_its_remedy_first(site: tuple[Browser, str], words: str, remedy: str) -> None:
    browser, address = site
    browser.open(f"{address}/index.html", width=1300)
    browser.wait_for(f"{SEARCH}?.querySelector('input')")
    browser.click(".md-search__button")
    browser.wait_for(f"{SEARCH}.activeElement?.tagName === 'INPUT'")
    browser.type(words)
    browser.wait_for(f"{SEARCH}.querySelector('ol a')")
    assert browser.value(f"(link => link.pathname + link.hash)({SEARCH}.querySelector('ol a'))") == remedy


@pytest.mark.parametrize("page", ["docs/reference/job.html", "docs/elastic.html"])
def test_no_key_or_option_is_split_on_a_phone(site: tuple[Browser, str], page: str) -> None:
    browser, address = site
    browser.open(f"{address}/{page}", width=390, is_phone=True)
    words, split = browser.value(
        """(() => {
            const walker = document.createTreeWalker(document.querySelector("article"), NodeFilter.SHOW_TEXT);
            const words = [], split = [];
            while (walker.nextNode()) {
                const node = walker.currentNode;
                if (!node.parentElement.closest("pre, td:first-child code")) continue;
                for (const word of node.data.matchAll(/\\S+/g)) {
                    const range = new Range();
                    range.setStart(node, word.index);
                    range.setEnd(node, word.index + word[0].length);
                    (range.getClientRects().length > 1 ? split : words).push(word[0]);
                }
            }
            return [words, split];
        })()"""
    )
    assert len(words) > 20
    assert split == []
    assert browser.value("document.documentElement.scrollWidth") <= 390


def test_the_colours_follow_the_system(site: tuple[Browser, str]) -> None:
    browser, address = site
    for scheme, is_dark in (("light", False), ("dark", True), ("light", False)):
        browser.prefer(scheme)
        browser.open(f"{address}/index.html", width=1300)
        red = "+getComputedStyle(document.body).backgroundColor.match(/\\d+/)[0]"
        browser.wait_for(f"{red} < 100" if is_dark else f"{red} > 200")
