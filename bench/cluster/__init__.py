"""Calls between nodes, and how work spreads over them."""
