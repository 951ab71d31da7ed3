"""Calls that differ between systems."""

import socket
import sys

import pytest

from shoal.utils import system


@pytest.mark.skipif(sys.platform != "linux", reason="the option's number is that of Linux")
def test_unsent_data_is_limited_although_python_lacks_the_options_name(monkeypatch: pytest.MonkeyPatch) -> None:
    option = getattr(socket, "TCP_NOTSENT_LOWAT", 25)
    monkeypatch.delattr(socket, "TCP_NOTSENT_LOWAT", raising=False)
    with socket.socket() as connection:
        system.limit_unsent(connection, 12345)
        assert connection.getsockopt(socket.IPPROTO_TCP, option) == 12345
