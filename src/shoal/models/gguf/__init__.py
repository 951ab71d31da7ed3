"""Converts an exported Hugging Face folder to GGUF for llama.cpp, and writes a Modelfile for Ollama. Writing that
folder belongs to `shoal.export`.

llama.cpp's own converter knows many more architectures, but comes only with its source code. This package writes the
common ones with llama.cpp's `gguf` library, and refers to that converter for all others.
"""
