"""FastAPI in front of actorkit's entities."""

import actorkit
from bench.compare.programs import actorkit_commands, web
from bench.compare.programs.harness import serve

if __name__ == "__main__":
    serve(actorkit_commands.start, run=actorkit.run, front_end=web.listen)
