"""Asks the binary where the coordinators are, and which credentials calls should use."""

from __future__ import annotations

import hashlib
import json
import logging
import os
import subprocess
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from . import _program
from ._errors import call_error
from ._options import to_flags, with_option_names

_PATH_OPTIONS = ("pki", "tls_cert", "tls_key", "tls_ca")
_EXIT_USAGE = 2

logger = logging.getLogger("millrace")


@dataclass(frozen=True)
class Endpoint:
    """The output of `millrace endpoint`, whose fields internal/client/cli/cmd_endpoint.go explains."""

    servers: list[str]
    proxy: str
    user: str
    credentials: tuple[bytes, bytes, bytes] | None = field(repr=False)  # the CA, the key and the certificate
    digests_by_file: dict[str, str]
    refresh_at: float  # in time.monotonic()

    def is_stale(self) -> bool:
        """Reports whether the certificate may be due for renewal, or one of its files has changed."""
        try:
            return time.monotonic() >= self.refresh_at or any(
                hashlib.sha256(Path(file).read_bytes()).hexdigest() != digest
                for file, digest in self.digests_by_file.items()
            )
        except OSError:  # the file is being replaced
            return False


def connection_flags(options: Mapping[str, Any]) -> list[str]:
    """Returns the flags for those of a client's options that concern its connection."""
    paths = {name: os.path.abspath(options[name]) for name in _PATH_OPTIONS if options.get(name)}
    return to_flags({**paths, **{name: options.get(name) for name in ("server", "insecure", "user")}})


def look_up(flags: list[str]) -> Endpoint:
    """Runs the binary, which also renews a login that is due, and checks that a coordinator answers."""
    done = subprocess.run(
        [_program.find(), "endpoint", "--json", "--log=warn", *flags],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        start_new_session=True,  # the caller decides what Ctrl-C means
    )
    found = json.loads(done.stdout or "{}")
    messages = with_option_names(done.stderr.decode(errors="replace").strip().removeprefix("millrace: "))
    if done.returncode:
        code = found.get("error_code", "INVALID" if done.returncode == _EXIT_USAGE else "FAILED")
        raise call_error(code, messages or f"the millrace binary has ended with status {done.returncode}")
    if messages:
        logger.warning("%s", messages)

    credentials = found["ca"].encode(), found["key"].encode(), found["cert"].encode()
    return Endpoint(
        servers=found["servers"],
        proxy=found["proxy"],
        user=found["user"],
        credentials=credentials if found["cert"] else None,
        digests_by_file=found["digests_by_file"],
        refresh_at=time.monotonic() + found["refresh_seconds"],
    )
