"""The wire format between nodes: MessagePack messages, batched in frames that have a counter and a MAC."""

from actorkit.wire.frames import WireSettings as WireSettings
