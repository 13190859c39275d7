"""uvicorn's protocol for httptools, with two things that its protocol for h11 has."""

import sys
from typing import Any, Final

import httptools
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol

_HEAD_MAX_BYTES: Final = 1 << 16
"""The limit of h11."""


class HttpProtocol(HttpToolsProtocol):
    """Bounds a request's headers, and reads the body of a request that offers an upgrade.

    Java's client and ``curl --http2`` send ``Upgrade: h2c`` with ordinary requests. httptools skips their bodies.
    """

    _data: bytes | memoryview = b""
    """The bytes that are being parsed."""
    _incomplete_bytes = 0
    """The bytes that have arrived since the parser last completed a head or a part of a body."""

    def data_received(self, data: bytes | memoryview) -> None:
        self._incomplete_bytes += len(data)
        self._data = data
        super().data_received(data)
        self._data = b""
        if self._incomplete_bytes > _HEAD_MAX_BYTES and not self.transport.is_closing():
            self.send_400_response(f"The request's headers have more than {_HEAD_MAX_BYTES:,} bytes.")

    def on_headers_complete(self) -> None:
        self._incomplete_bytes = 0
        super().on_headers_complete()

    def on_body(self, body: bytes) -> None:
        self._incomplete_bytes = 0
        super().on_body(body)

    def _offers_other_protocol(self) -> bool:
        return any(name == b"upgrade" and value.lower() != b"websocket" for name, value in self.headers)

    def _should_upgrade(self) -> bool:
        return self._offers_other_protocol() or super()._should_upgrade()

    def handle_websocket_upgrade(self) -> None:
        """Decline any other protocol, by parsing the request again without its offer."""
        if not self._offers_other_protocol():
            super().handle_websocket_upgrade()
            return
        upgrade: Any = sys.exception()
        rest = self._data[upgrade.args[0] :]
        lines = [b"%b %b HTTP/%b" % (self.parser.get_method(), self.url, self.parser.get_http_version().encode())]
        lines += [b"%b: %b" % header for header in self.headers if header[0] != b"upgrade"]
        self.parser = httptools.HttpRequestParser(self)
        self.parser.set_dangerous_leniencies(lenient_data_after_close=True)  # As uvicorn does.
        self.data_received(b"\r\n".join([*lines, b"", rest]))
