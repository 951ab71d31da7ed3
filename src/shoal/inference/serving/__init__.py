"""``shoal serve``: a run's model behind the OpenAI API. Loading the model belongs to `shoal.inference`.

Only `server` needs the extra ``serve``.
"""
