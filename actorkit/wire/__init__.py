"""The wire format between nodes: MessagePack messages, batched in frames that have a counter and a MAC."""

from actorkit.wire.codec import TAG_MAX_CHARS, Codec
from actorkit.wire.frames import FrameKind, Opener, Sealer, WireSettings, batch_body, frame_max_bytes

__all__ = [
    "TAG_MAX_CHARS",
    "Codec",
    "FrameKind",
    "Opener",
    "Sealer",
    "WireSettings",
    "batch_body",
    "frame_max_bytes",
]
