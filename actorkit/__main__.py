"""``python -m actorkit`` runs the command line."""

from _actorkit_main import main

if __name__ == "__main__":
    main()
