"""A job's tokenizer and chat template, for code that needs them without the corpus."""

from __future__ import annotations

from shoal.data.chat import Template, load_template
from shoal.data.tokenizer import Tokenizer, load_tokenizer
from shoal.job import Job, published


def tokenizer_of(job: Job) -> Tokenizer:
    """Raises `UserError` if the tokenizer cannot be downloaded or read."""
    return load_tokenizer(published.tokenizer(job), job.base)


def template_of(job: Job) -> Template:
    """The template that renders the job's conversations. Its ``source`` is the Jinja text for an export.

    Raises:
        UserError: the tokenizer or the template file cannot be read.
    """
    return load_template(job.data.template, tokenizer_of(job), job.base)
