"""A package that is missing or different on the workers is not blamed on the data."""

import importlib
import sys

import pytest

import millrace as mill


def install(folder, version, source):
    """Installs the distribution `Shape-Kit`, whose module is `shapes`."""
    info = folder / f"shape_kit-{version}.dist-info"
    info.mkdir(parents=True)
    (info / "METADATA").write_text(f"Name: Shape-Kit\nVersion: {version}\n")
    (info / "RECORD").write_text("shapes.py,,\n")
    (info / "top_level.txt").write_text("shapes\n")
    (folder / "shapes.py").write_text(source)


NEW = "class Circle:\n    def __reduce__(self): return Circle, ()\n"
OTHER_CONSTRUCTOR = "class Circle:\n    def __init__(self, radius): pass\n"


@pytest.mark.parametrize(
    ("place", "old_source"),
    [("item", None), ("item", OTHER_CONSTRUCTOR), ("variable", ""), ("import", None), ("import", "")],
)
@pytest.mark.costly
def test_the_error_names_both_versions(cluster, tmp_path, monkeypatch, place, old_source):
    install(tmp_path / "site-packages", "2.0", NEW)
    monkeypatch.syspath_prepend(tmp_path / "site-packages")
    monkeypatch.delitem(sys.modules, "shapes", raising=False)
    circle = importlib.import_module("shapes").Circle()
    on_workers = cluster.root / tmp_path.name
    if old_source is not None:
        install(on_workers, "1.0", old_source)

    def imports(_):
        from shapes import Circle

        return Circle.__name__

    calls = {"item": (id, circle), "variable": (lambda _: id(circle), 1), "import": (imports, 1)}
    function, item = calls[place]
    with pytest.raises(mill.JobError) as caught:
        list(
            mill.connect(cluster.server).map(function, [item], max_bad=5, env={"PYTHONPATH": str(on_workers)})
        )
    theirs = "no shapes" if old_source is None else "shapes 1.0"
    caught.match(f"this machine has shapes 2.0, but a worker has {theirs}")
    assert caught.value.input is None
    assert not caught.value.run.bad


def test_an_import_that_depends_on_the_item_is_a_bad_record():
    def load(name):
        return importlib.import_module(name).__name__

    assert list(mill.map(load, ["os", "no_such_module"], max_bad=1, retries=0)) == ["os"]
