"""The wire format between nodes: MessagePack messages, batched in frames that have a counter and a MAC."""
