"""One folder for each published system that the defaults never choose, with its code and its recipes. Only
`shoal.utils.registry` reaches it, so whatever the main path shares with a paper belongs to the main path."""
