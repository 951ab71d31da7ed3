"""Records: streaming them from files, finding the sample in each, and the corpus of a causal language model. Parsing
each file format belongs to `shoal.data.formats`.

Another task's corpus is built from the same parts::

    splits = find_splits(files, validation, base, held_out=held_out)
    accounting = splits.accounting()
    for file in open_records(splits, encoding, accounting):
        for place, record in file:
            with blaming(place):
                reading = read_form(record, ("prompt", "rejected"))
                ids, learned = template.encode(reading.sample)
            accounting.fields(place, record, reading.used)
            accounting.keep(place, held_out=file.validation, tokens=len(ids))
    accounting.warn()
"""

from shoal.data.records.corpus import load_records
from shoal.data.records.files import RecordFile, blaming, digest_of, hold_out, open_records
from shoal.data.records.forms import Forms, read_form

__all__ = ["Forms", "RecordFile", "blaming", "digest_of", "hold_out", "load_records", "open_records", "read_form"]
