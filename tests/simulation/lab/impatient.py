"""Shoal's command line, with link tests that measure briefly and soon give up a connection."""

from shoal.analysis.doctor import connection, listener, path
from shoal.analysis.probe import pairs
from shoal.analysis.probe.figures import Settings
from shoal.cli.main import main

if __name__ == "__main__":
    pairs.CALL_SECONDS = connection.CONNECT_SECONDS = 2.0
    listener.SETTINGS = path.SETTINGS = Settings(seconds=0.2, pings=5)
    main()
