"""`python -m akv_client --version`."""

import argparse

from akv_client._version import VERSION_LINE

if __name__ == "__main__":
    parser = argparse.ArgumentParser("python -m akv_client", description="Client for the akv gateway.")
    parser.add_argument("--version", action="version", version=VERSION_LINE)
    parser.parse_args()
    parser.print_help()
