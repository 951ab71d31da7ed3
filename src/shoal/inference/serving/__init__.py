"""``shoal serve``: a run's model behind the OpenAI API. Only `server` needs the extra ``serve``."""
