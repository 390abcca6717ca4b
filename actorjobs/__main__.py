"""The entry point for `python -m actorjobs`."""

from actorjobs._cli.main import main

if __name__ == "__main__":
    main()
