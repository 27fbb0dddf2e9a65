"""Downloads a small file of a model from the Hugging Face Hub, or from the mirror in `HF_ENDPOINT`."""

from __future__ import annotations

import os
import tempfile
from http import HTTPStatus
from pathlib import Path

from huggingface_hub import constants, get_hf_file_metadata, hf_hub_download, hf_hub_url
from huggingface_hub.errors import HfHubHTTPError, OfflineModeIsEnabled
from huggingface_hub.utils import disable_progress_bars

try:
    from huggingface_hub.utils import httpx
except ImportError:  # Older releases use httpx without exporting it.
    import httpx  # type: ignore[import-not-found, no-redef, unused-ignore]

_TIMEOUT_S = 30
_USE_A_FILE = "or pass the path of its config.json"


def download(model: str, file: str, max_bytes: int, if_missing: bytes | None = None) -> bytes:
    """Return the content of one file of a model, or `if_missing`, if given, for a file that does not exist.

    Raises:
        ValueError: The file is larger than `max_bytes` or cannot be downloaded.
    """
    endpoint = (os.environ.get("HF_ENDPOINT") or "https://huggingface.co").rstrip("/")
    constants.HF_HUB_DISABLE_TELEMETRY = True
    disable_progress_bars()
    try:
        # Query the metadata first. Unlike the download, the query fails immediately and reports the HTTP
        # status.
        url = hf_hub_url(model, file, endpoint=endpoint)
        size = get_hf_file_metadata(url, timeout=_TIMEOUT_S, endpoint=endpoint).size
        if size is not None and size > max_bytes:
            raise ValueError(f"{file} of {model} is larger than {max_bytes} bytes: check the name")
        # Use a temporary cache. The user's cache may be read-only, and a download could change the model
        # revision for engines that share the cache.
        with tempfile.TemporaryDirectory() as cache:
            path = hf_hub_download(model, file, cache_dir=cache, endpoint=endpoint, etag_timeout=_TIMEOUT_S)
            with Path(path).open("rb") as content:
                return content.read(max_bytes)
    except HfHubHTTPError as error:
        status = error.response.status_code
        if status == HTTPStatus.NOT_FOUND and if_missing is not None:
            return if_missing
        # The Hub also returns 401 for a model that does not exist, so as not to reveal private models.
        denied = "it is gated, private or misspelt; set HF_TOKEN to a token with access"
        advice = {401: denied, 403: denied, 404: "check the name"}.get(status, "try again")
        raise ValueError(f"{endpoint} answered {status} for {model}: {advice}, {_USE_A_FILE}") from None
    except OfflineModeIsEnabled:
        raise ValueError(
            f"cannot download {model} while HF_HUB_OFFLINE is set; unset it, {_USE_A_FILE}"
        ) from None
    except (httpx.HTTPError, httpx.InvalidURL, OSError) as error:
        raise ValueError(f"cannot download {model} ({error}); check HF_ENDPOINT, {_USE_A_FILE}") from None
