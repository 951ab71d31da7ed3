"""Access to the Hugging Face Hub and its libraries: requests, downloads in pieces, and their private names. Building a
model from those files belongs to `shoal.models`, and reading datasets to `shoal.data`."""
