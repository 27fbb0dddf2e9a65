"""`python -m akv_client.attach`: the program `akv-run`, where the engine's environment has the client."""

from akv_client.attach.launcher import main

if __name__ == "__main__":
    main()
