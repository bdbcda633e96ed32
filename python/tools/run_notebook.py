"""Runs examples/notebook in a real kernel, and checks its results. With --save, it keeps the outputs."""

import os
import sys
import tempfile
from pathlib import Path

import nbformat
from nbclient import NotebookClient

ROOT = Path(__file__).resolve().parents[2]
NOTEBOOK = ROOT / "examples/notebook/tour.ipynb"

# This cell runs last. It finds the answers without Millrace.
CHECKS = """
from collections import Counter
import pyarrow.parquet as pq

files = sorted(folder.glob("inbox/*.json"))
good = [json.loads(file.read_text()) for file in files if file.read_text().endswith("}")]
assert (len(files), len(good)) == (2000, 1992)
for finished in (run, cluster_run):
    assert sorted(Path(bad.input["path"]).name for bad in finished.bad) == [f.name for f in files[::250]]
assert dict(zip(counts.topic, counts.tickets)) == Counter(ticket["topic"] for ticket in good)
for name in ("vectors.parquet", "cluster.parquet"):
    written = pq.read_table(folder / name).to_pydict()
    assert written["topic"] == [ticket["topic"] for ticket in good]
    assert np.allclose(written["vector"][::97], embed.vectors([t["text"] for t in good[::97]]), atol=1e-4)
assert guesses == TOPICS
"""


def save(notebook):
    """Writes the notebook without standard error, whose traces have the paths of this machine."""
    for cell in notebook.cells:
        if cell.cell_type == "code":
            cell.outputs = [output for output in cell.outputs if output.get("name") != "stderr"]
    nbformat.write(notebook, NOTEBOOK)


def main():
    notebook = nbformat.read(NOTEBOOK, as_version=4)
    notebook.cells.append(nbformat.v4.new_code_cell(CHECKS))
    with tempfile.TemporaryDirectory() as folder:
        os.environ.update(TMPDIR=folder, XDG_STATE_HOME=folder)
        Path(folder, "bin").mkdir()
        Path(folder, "bin/millrace").symlink_to(Path(os.environ["MILLRACE_PROGRAM"]).resolve())
        os.environ["PATH"] = f"{folder}/bin:{os.environ['PATH']}"
        NotebookClient(notebook, timeout=1200, record_timing=False).execute(cwd=NOTEBOOK.parent)
    notebook.cells.pop()
    assert '"image/png"' in nbformat.writes(notebook), "the notebook shows no plot"
    if "--save" in sys.argv:
        save(notebook)
    print(f"{NOTEBOOK.name} gives the expected results")


if __name__ == "__main__":
    main()
