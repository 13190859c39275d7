"""FastAPI in front of row locks."""

from bench.compare.programs import row_locks, web
from bench.compare.programs.harness import serve

if __name__ == "__main__":
    serve(row_locks.start, front_end=web.listen)
