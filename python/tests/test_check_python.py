"""Tests of scripts/check-python, which decides which files outside the package ruff and mypy check."""

import subprocess
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[2] / "scripts" / "check-python"
UNTYPED = "def double(n):\n    return 2 * n\n"
TYPED = "def double(n: int) -> int:\n    return 2 * n\n"
UNUSED_IMPORT = "import os\n"


@pytest.mark.parametrize(
    ("files", "complaint"),
    [
        ({"examples/python/new one.py": UNUSED_IMPORT}, "F401"),
        ({"internal/tests/testdata/new.py": UNUSED_IMPORT}, "F401"),
        ({"scripts/new": "#!/usr/bin/env python3\n" + UNUSED_IMPORT}, "F401"),
        ({"python/tools/new.py": UNTYPED}, "no-untyped-def"),
        (
            {
                "examples/python/ask.py": UNUSED_IMPORT + UNTYPED,
                "examples/python/new.py": "import ask\n\nask.double(1)\n",
                "scripts/new.py": TYPED,
                "internal/testdata/new.py": UNTYPED,
            },
            None,
        ),
    ],
)
@pytest.mark.costly
def test_checks_new_files_only(tmp_path, files, complaint):
    pytest.importorskip("ruff")
    subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)

    done = subprocess.run([SCRIPT], cwd=tmp_path, capture_output=True, text=True)

    output = done.stdout + done.stderr
    assert (done.returncode == 0) == (complaint is None), output
    assert complaint is None or complaint in output
