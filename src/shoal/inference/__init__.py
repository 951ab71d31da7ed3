"""Uses a run's model: answers prompts in this process or through the run's stages, serves it and exports it."""
