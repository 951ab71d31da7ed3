"""Uses a run's model: answers prompts in this process or through the run's stages, serves it and exports it. Drawing
tokens belongs to `shoal.models.generation`, and writing an export's files to `shoal.export`."""
