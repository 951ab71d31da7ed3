"""Code that several published systems use. Anything that the defaults need belongs to the main path instead."""
