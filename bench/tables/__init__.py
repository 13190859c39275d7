"""Projections into SQL tables, and their rebuilds."""
