"""Commands on a node with many entity types."""
