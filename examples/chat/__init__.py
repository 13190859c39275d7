"""A chat with durable messages, rooms ordered by activity, and presence. See docs/tutorials/chat.md."""
