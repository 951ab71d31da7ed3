from cli.conftest import shoal

__all__ = ["shoal"]
