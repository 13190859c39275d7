"""The files of an archive in an S3 bucket. obstore finds the credentials in the environment."""

from __future__ import annotations

import os
import re
from collections.abc import Generator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any, Final

import obstore
from obstore.exceptions import BaseError, PermissionDeniedError, UnauthenticatedError
from obstore.store import S3Store

from actorkit.errors import ConfigurationError
from actorkit.journal.archive.locations import Bucket

__all__ = ["S3Storage"]

_RETRIES: Final = 3
_CODE: Final = re.compile(r"<Code>([A-Za-z]{1,60})</Code>")
_STATUS: Final = re.compile(r"status code: (\d{3})")
_CHECK: Final = "Check the bucket, the endpoint, the region and this process's AWS credentials."


class S3Storage:
    """Implements the storage of ``ArchiveFiles``."""

    def __init__(self, bucket: Bucket, timeout_s: float) -> None:
        config: Any = {name: value for name in ("endpoint", "region") if (value := getattr(bucket, name))}
        endpoint = bucket.endpoint or os.environ.get("AWS_ENDPOINT_URL") or os.environ.get("AWS_ENDPOINT", "")
        try:
            self._store = S3Store(
                bucket.name,
                prefix=bucket.prefix or None,
                config=config,
                client_options={"allow_http": endpoint.startswith("http://"), "timeout": timedelta(seconds=timeout_s)},
                retry_config={"max_retries": _RETRIES, "retry_timeout": timedelta(seconds=timeout_s)},
            )
        except (BaseError, ValueError):
            raise ConfigurationError(
                f"The archive at {bucket} cannot be opened, because the AWS_* environment variables are incomplete or "
                "invalid. Set both AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY."
            ) from None

    async def read(self, name: str, start: int, size_bytes: int) -> bytes:
        with _without_secrets():
            try:
                return bytes(await obstore.get_range_async(self._store, name, start=start, length=size_bytes))
            except BaseError as error:
                if _STATUS.findall(str(error))[:1] == ["416"]:
                    # The file ends before the range begins.
                    return b""
                raise

    async def write(self, name: str, data: bytes) -> None:
        with _without_secrets():
            await obstore.put_async(self._store, name, data, use_multipart=False)

    def close(self) -> None:
        """obstore closes its connections when the store is dropped."""


@contextmanager
def _without_secrets() -> Generator[None]:
    """Keeps only the status and the code of an error. S3 repeats the key id and the session token in some answers."""
    try:
        yield
    except (BaseError, OSError, ValueError) as error:
        text = str(error)
        answer = " ".join(_STATUS.findall(text)[:1] + _CODE.findall(text)[:1])
        if isinstance(error, FileNotFoundError):
            raise FileNotFoundError(f"the server answered {answer or '404'}. {_CHECK}") from None
        if "InvalidObjectState" in answer:
            raise OSError("it is in an offline storage class. Restore it, and remove that lifecycle rule.") from None
        if answer:
            why = f"the server answered {answer}"
        elif isinstance(error, PermissionDeniedError | UnauthenticatedError):
            why = "access was denied"
        else:
            why = "the server did not answer, or no credentials were found"
        raise OSError(f"{why}. {_CHECK}") from None
