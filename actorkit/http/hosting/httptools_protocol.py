"""uvicorn's protocol for httptools, which drops the body of a request that offers an upgrade."""

import sys
from typing import Any

import httptools
import uvicorn
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol

from actorkit.errors import ConfigurationError


class HttpProtocol(HttpToolsProtocol):
    """Reads the body of a request that offers an upgrade.

    Java's client and ``curl --http2`` send ``Upgrade: h2c`` with ordinary requests. httptools skips their bodies.
    """

    _data: bytes | memoryview = b""
    """The bytes that are being parsed."""

    def data_received(self, data: bytes | memoryview) -> None:
        self._data = data
        super().data_received(data)
        self._data = b""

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


def checked_protocol() -> type[HttpProtocol]:
    """Return the protocol. Raise ``ConfigurationError`` if uvicorn would not call the methods that it overrides."""
    for name in ("_should_upgrade", "handle_websocket_upgrade"):
        if not hasattr(HttpToolsProtocol, name):
            raise ConfigurationError(
                f"uvicorn {uvicorn.__version__} lacks HttpToolsProtocol.{name}, which actorkit overrides so that no "
                "request loses its body. Install uvicorn 1.0, or uninstall httptools to use the slower parser."
            )
    return HttpProtocol
