"""Headless Chromium, driven through ChromeDriver's HTTP interface in a network that has only loopback."""

from __future__ import annotations

import base64
import json
import os
import re
import shutil
import subprocess
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from offline import offline, unavailable

PATIENCE_S = 60.0
FLAGS = (
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-dev-shm-usage",
    "--disable-sync",
)


def _post(url: str, body: dict[str, Any] | None, method: str = "POST") -> Any:
    request = urllib.request.Request(url, None if body is None else json.dumps(body).encode(), method=method)
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=2 * PATIENCE_S) as reply:
        return json.load(reply)["value"]


class Browser:
    """One window."""

    def __init__(self, session: str) -> None:
        self._session = session

    def open(self, url: str, *, width: int, height: int = 900, is_phone: bool = False) -> None:
        metrics = {"width": width, "height": height, "deviceScaleFactor": 2 if is_phone else 1, "mobile": is_phone}
        self._devtools("Emulation.setDeviceMetricsOverride", metrics)
        _post(f"{self._session}/url", {"url": url})

    def value(self, expression: str) -> Any:
        """That of a JavaScript expression."""
        return _post(f"{self._session}/execute/sync", {"script": f"return {expression}", "args": []})

    def wait_for(self, expression: str) -> None:
        deadline = time.monotonic() + PATIENCE_S
        while not self.value(expression):
            assert time.monotonic() < deadline, expression
            time.sleep(0.1)

    def drag(self, selector: str, start: float, stop: float, *, clicks: int = 1) -> None:
        """With the mouse, across the middle of an element, between two shares of its width."""
        element = f"document.querySelector({selector!r})"
        self.value(f"{element}.scrollIntoView({{block: 'center'}})")
        box = self.value(f"{element}.getBoundingClientRect().toJSON()")
        for kind, share in (("mousePressed", start), ("mouseMoved", stop), ("mouseReleased", stop)):
            place = {"x": box["x"] + share * box["width"], "y": box["y"] + box["height"] / 2}
            self._devtools("Input.dispatchMouseEvent", {"type": kind, "button": "left", "clickCount": clicks, **place})

    def click(self, selector: str, *, clicks: int = 1) -> None:
        self.drag(selector, 0.5, 0.5, clicks=clicks)

    def type(self, text: str) -> None:
        """Into the element that has the focus."""
        self._devtools("Input.insertText", {"text": text})

    def prefer(self, colour_scheme: str) -> None:
        features = [{"name": "prefers-color-scheme", "value": colour_scheme}]
        self._devtools("Emulation.setEmulatedMedia", {"features": features})

    def errors(self) -> list[str]:
        """Those in the console since the last call, such as exceptions and refused scripts."""
        entries = _post(f"{self._session}/se/log", {"type": "browser"})
        return [each["message"] for each in entries if each["level"] == "SEVERE" and "favicon" not in each["message"]]

    def screenshot(self, path: Path, *, down_to: str) -> None:
        """From the top of the page to the bottom of the element with the selector `down_to`."""
        bottom = self.value(f"document.querySelector({down_to!r}).getBoundingClientRect().bottom")
        clip = {"x": 0, "y": 0, "width": self.value("innerWidth"), "height": bottom + 8, "scale": 1}
        picture = self._devtools("Page.captureScreenshot", {"clip": clip, "captureBeyondViewport": True})
        path.write_bytes(base64.b64decode(picture["data"]))

    def _devtools(self, command: str, parameters: dict[str, Any]) -> Any:
        return _post(f"{self._session}/goog/cdp/execute", {"cmd": command, "params": parameters})


@contextmanager
def chromium(profile: Path) -> Iterator[Browser]:
    """Servers that the calling thread starts inside this context are in the browser's network."""
    binary = shutil.which("chromium")
    driver = shutil.which("chromedriver")
    if binary is None or driver is None:
        unavailable("needs chromium and chromedriver")
    with offline() as inside:
        if not inside:
            unavailable("needs a network namespace of its own")
        flags = [*FLAGS, f"--user-data-dir={profile}", *["--no-sandbox"] * (os.geteuid() == 0)]
        options = {"goog:chromeOptions": {"binary": binary, "args": flags}, "goog:loggingPrefs": {"browser": "ALL"}}
        with subprocess.Popen([driver, "--port=0"], stdout=subprocess.PIPE, text=True) as process:
            try:
                assert process.stdout is not None
                port = next(match[1] for line in process.stdout if (match := re.search(r"fully on port (\d+)", line)))
                sessions = f"http://127.0.0.1:{port}/session"
                session = f"{sessions}/{_post(sessions, {'capabilities': {'alwaysMatch': options}})['sessionId']}"
                try:
                    yield Browser(session)
                finally:
                    _post(session, None, "DELETE")
            finally:
                process.terminate()
