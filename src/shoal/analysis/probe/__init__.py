"""Measures devices, links and clock offsets (a *survey*), and writes the result as a cluster file. A hosted run
measures its own links, in `shoal.elastic`."""
