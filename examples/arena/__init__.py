"""A multiplayer room whose players follow a sharded actor, through any restart."""
