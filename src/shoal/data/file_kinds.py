"""What the name of a file tells: that it only accompanies the data, or that Shoal does not read its format."""

from __future__ import annotations

import re
from pathlib import Path

from shoal.errors import UserError

TOKEN_SUFFIXES = (".bin", ".npy")
"""Those of files that may be arrays of token ids."""
TEXT_SUFFIXES = (".txt", ".md", ".jsonl", ".ndjson", ".json", ".csv", ".tsv")
"""Those of files that are meant to be text, whatever their bytes."""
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
_ABOUT_THE_DATA = re.compile(
    r"readme|licen[cs]e|copying|notice|citation|changelog|authors|requirements|(md5|sha\d+|check)sums?\b", re.IGNORECASE
)
_BOOKKEEPING = (".toml", ".yaml", ".yml", ".ini", ".cfg", ".lock", ".dvc", ".crc", ".md5", ".sha1", ".sha256")
_SETTINGS = re.compile(r"(package(-lock)?|composer|[jt]sconfig(\..+)?|.+\.config)\.json")


def is_auxiliary(path: Path) -> bool:
    """Whether the file is a README, a licence, a checksum, a program's settings or the like."""
    return bool(_ABOUT_THE_DATA.match(path.name)) or path.suffix.lower() in _BOOKKEEPING or is_settings(path)


def is_settings(path: Path) -> bool:
    """Whether the file is the JSON of a well-known build tool, which could be mistaken for records."""
    return _SETTINGS.fullmatch(path.name) is not None


def refuse_known_kind(path: Path, key: str) -> None:
    """Raise a `UserError` that says what `path` is, if its name tells."""
    suffix = ".tar" if path.stem.lower().endswith(".tar") else path.suffix.lower()
    for known, (kind, hint) in _KINDS.items():
        if suffix in known:
            raise UserError(f"{path.name} is {kind}", key=key, hint=hint)
