"""Move old records of a journal to a directory or an S3 bucket. Needs the ``archive`` extra.

``archiver`` copies the beginning of each shard's log into immutable ``segments``, lists them in the database's
``index``, and then deletes the rows. ``reader`` completes every read that the database answers with a gap, so nothing
above the store can tell where a record is. ``cleaning`` replaces segments that hold removed records.
"""

from actorkit.journal.archive.archiver import ArchiveResult, archive_journal, check_archive, move_archive
from actorkit.journal.archive.cleaning import Cleanup

__all__ = ["ArchiveResult", "Cleanup", "archive_journal", "check_archive", "move_archive"]
