"""Puts the millrace binary into the wheel.

By default, Go builds the binary for this machine. scripts/release sets WHEEL_PROGRAM to a binary
that it has built, WHEEL_PLATFORM to that binary's platform tag, and WHEEL_LICENSES to a file with
the licenses of its libraries.
"""

import os
import re
import shutil
import subprocess
import sysconfig
import tempfile
from pathlib import Path

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class ProgramHook(BuildHookInterface):
    def initialize(self, version, build_data):
        clone = Path(self.root).parent
        self.folder = tempfile.TemporaryDirectory()
        program = os.environ.get("WHEEL_PROGRAM") or build(clone, Path(self.folder.name, "millrace"))
        platform = os.environ.get("WHEEL_PLATFORM") or re.sub(r"[-.]", "_", sysconfig.get_platform())
        build_data["tag"] = f"py3-none-{platform}"
        build_data["pure_python"] = False
        build_data["shared_scripts"][str(program)] = "millrace"
        build_data["extra_metadata"][str(clone / "LICENSE")] = "LICENSE"
        if licenses := os.environ.get("WHEEL_LICENSES"):
            build_data["extra_metadata"][licenses] = "THIRD_PARTY_LICENSES"

    def finalize(self, version, build_data, artifact_path):
        self.folder.cleanup()


def build(clone, program):
    """Builds the binary, and returns its path."""
    advice = "Install Go and a C++ compiler, or install the wheel of a release, which needs neither."
    if not shutil.which("go"):
        raise SystemExit(f"pymillrace: Go is not on the PATH. {advice}")
    command = ["go", "build", "-trimpath", "-ldflags=-s -w", "-o", program, "./cmd/millrace"]
    # Without CGO_ENABLED, a missing compiler would silently give a binary without SQL.
    if subprocess.run(command, cwd=clone, env={**os.environ, "CGO_ENABLED": "1"}).returncode:
        raise SystemExit(f"pymillrace: go build failed. {advice}")
    return program
