"""Files that people have, and that Shoal does not read: what they are, and how to convert them."""

from __future__ import annotations

from pathlib import Path

from shoal.errors import UserError

_AS_TEXT = "save its text as a .txt file"
_AS_TABLE = "save it as .xlsx or CSV"
_KINDS = {
    (".pdf",): ("a PDF file", "extract its text first, for example with pdftotext"),
    (".doc", ".docx"): ("a Word document", _AS_TEXT),
    (".odt", ".pages", ".epub", ".ppt", ".pptx", ".odp"): ("a formatted document", _AS_TEXT),
    (".xls", ".xlsb", ".ods", ".numbers"): ("a spreadsheet in a format that Shoal does not read", _AS_TABLE),
    (".xlsx", ".xlsm", ".parquet", ".arrow"): ("a table", 'write source = "records"'),
    (".zip", ".tar", ".tgz", ".7z", ".rar"): ("an archive", "unpack it, and name the files or their folder"),
    (".db", ".sqlite", ".sqlite3"): ("a database", "export the table as CSV"),
    (".wav", ".mp3", ".flac", ".ogg", ".m4a", ".mp4"): ("a recording", "Shoal trains on text and images"),
}


def refuse_known_kind(path: Path, key: str) -> None:
    """Raise a `UserError` that says what `path` is, if its name tells."""
    suffix = ".tar" if path.stem.lower().endswith(".tar") else path.suffix.lower()
    for known, (kind, hint) in _KINDS.items():
        if suffix in known:
            raise UserError(f"{path.name} is {kind}", key=key, hint=hint)
