"""Datasets on the Hugging Face Hub: their names, their copies in Shoal's cache, and reading them in ranges. Models and
the requests themselves are in `shoal.hub`."""
