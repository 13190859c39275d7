"""A shop that sells items for credit."""
