"""Move old records of a journal to a directory or an S3 bucket. S3 needs the ``archive`` extra.

Start with ``archiver`` for writing, and with ``log`` for reading.

- ``archiver`` copies the beginning of each shard's log into segments, lists them in the index, and deletes the rows.
- ``log`` completes the database's answers with archived records, so the store's reads return every record.
- ``reader`` finds those records in the index, and ``loading`` fetches and caches them.
- ``index`` describes the tables that stay in the database, and ``segments`` defines the format of the files.
- ``files`` reads and writes the files, in a directory or through ``s3``. ``locations`` parses their address.
- ``cleaning`` replaces segments that hold removed records, unless ``sharing`` finds another journal that uses them.
"""

from actorkit.journal.archive.archiver import ArchiveResult, archive_journal, check_archive, move_archive
from actorkit.journal.archive.cleaning import Cleanup

__all__ = ["ArchiveResult", "Cleanup", "archive_journal", "check_archive", "move_archive"]
