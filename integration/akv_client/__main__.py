"""`python -m akv_client`: prints the client's version, or copies the client into a folder for an engine."""

import argparse
from pathlib import Path

from akv_client._version import VERSION_LINE
from akv_client.attach.folder import write_client_folder

if __name__ == "__main__":
    parser = argparse.ArgumentParser("python -m akv_client", description="Client for the akv gateway.")
    parser.add_argument("--version", action="version", version=VERSION_LINE)
    parser.add_argument(
        "--write-folder", type=Path, metavar="DIR", help="copy the client and the program akv-run into DIR"
    )
    folder = parser.parse_args().write_folder
    if folder is None:
        parser.print_help()
    else:
        try:
            write_client_folder(folder)
        except OSError as error:
            parser.exit(2, f"akv: cannot write {error.filename}: {error.strerror}\n")
