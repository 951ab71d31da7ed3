"""The process pool of the wrapper's tests."""

from wrapper.conftest import loops

__all__ = ["loops"]
