"""Private helpers that know nothing of actors: clocks, deadlines, event loops, backoff and the log writer."""
