"""Datasets on the Hugging Face Hub: their names, and their copies in Shoal's cache."""
