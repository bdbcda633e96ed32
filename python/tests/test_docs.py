"""The docs' Python examples print what they show, and the reference matches the docstrings."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from conftest import Cluster

ROOT = Path(__file__).resolve().parents[2]


@pytest.mark.parametrize(
    "page",
    [
        "python/README.md",
        "docs/guides/python.md",
        "docs/guides/migrating.md",
        "docs/guides/sources.md",
    ],
)
def test_page_as_written(page: str, cluster: Cluster, tmp_path: Path) -> None:
    text = (ROOT / page).read_text()
    assert ">>> " in text
    # An empty line ends an example's output, and keeps the page's line numbers.
    text = re.sub(r"(?m)^```.*", "", text).replace("mill.example.org", cluster.server)
    (tmp_path / "page.md").write_text(text)
    shutil.copytree(ROOT / "examples", tmp_path / "examples")
    command = [sys.executable, "-m", "doctest", "-o", "ELLIPSIS", "-o", "NORMALIZE_WHITESPACE", "page.md"]
    assert subprocess.run(command, cwd=tmp_path).returncode == 0


def test_reference_is_current() -> None:
    made = subprocess.check_output([sys.executable, ROOT / "python/tools/reference.py"], text=True)
    assert (ROOT / "docs/reference/python-package.md").read_text() == made, "run scripts/python reference"
