"""The process pool of the wrapper's tests."""

from dropin.conftest import loops

__all__ = ["loops"]
