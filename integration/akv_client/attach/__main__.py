"""`python -m akv_client.attach`: the equivalent of `akv-run` for environments with the client installed."""

from akv_client.attach.launcher import main

if __name__ == "__main__":
    main()
