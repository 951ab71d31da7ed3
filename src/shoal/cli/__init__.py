"""The command line: options, help and printing. Whatever the Python API needs too belongs to `shoal.launcher` or below.

Commands import their dependencies when they run, so that help is instant.
"""
