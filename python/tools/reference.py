"""Prints docs/reference/python-package.md, which it makes from the package's docstrings."""

import ast
import inspect
import re
import sys
import textwrap
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "src"))
import millrace

INTRODUCTION = """\
# The Python package
<!-- scripts/python reference writes this page from the docstrings. -->

This page describes the functions and classes of the `millrace` package, which the examples import as \
`mill`. [The guide](../guides/python.md#use-the-python-package) shows how to use them, and \
[the job file reference](job-file.md) explains the flags that the options correspond to."""

TABLES = {"Args": "parameter", "Attributes": "attribute", "Raises": "error"}
PUBLIC_PROTOCOLS = ("__iter__", "__arrow_c_stream__")


def markdown_table(header, rows):
    lines = [f"| {' | '.join(header)} |", "|---|---|"]
    for name, text in rows:
        cell = " ".join(text.split()).replace("|", r"\|")
        lines.append(f"| `{name}` | {cell} |")
    return "\n".join(lines)


def markdown(docstring):
    """Yields the paragraphs of a docstring in Google's style."""
    for part in re.split(r"\n\n(?=\S)", docstring):
        section = re.fullmatch(r"(\w+):\n(.*)", part, re.S)
        title, body = (section[1], textwrap.dedent(section[2])) if section else ("", part)
        if title in TABLES:
            rows = [entry.split(":", 1) for entry in re.split(r"\n(?=\S)", body)]
            yield markdown_table([TABLES[title], "meaning"], rows)
        elif body.startswith(">>>"):
            yield f"```pycon\n{body}\n```"
        else:
            yield " ".join(part.split())


def signature(name, node):
    """Returns a function's parameters with their defaults, and the type of its result."""
    if node.args.vararg and node.args.vararg.arg == "_":  # it exists only to be refused
        node.args.vararg = None
    for parameter in ast.walk(node.args):
        if isinstance(parameter, ast.arg):
            parameter.annotation = None
    parameters = re.sub(r"^self\b(, )?", "", ast.unparse(node.args))
    return f"```python\n{name}({parameters}) -> {ast.unparse(node.returns)}\n```"


def describe(name, value, owner=millrace):
    """Yields the paragraphs about a function, a property or a class."""
    if not value.__doc__:
        sys.exit(f"{name} has no docstring")
    yield f"{'###' if '.' in name else '##'} `{name}`"
    if inspect.isroutine(value):
        yield signature(value.__name__, parse(value))
    yield from markdown(inspect.cleandoc(value.__doc__))
    if aliases := [n for n in dir(owner) if getattr(owner, n) is value and n != name.split(".")[-1]]:
        yield f"Also available as {', '.join(f'`{alias}`' for alias in aliases)}."
    if value is millrace.Options:
        fields = [field for field in parse(value).body if isinstance(field, ast.AnnAssign)]
        yield markdown_table(
            ["option", "type"], [(f.target.id, f"`{ast.unparse(f.annotation)}`") for f in fields]
        )
    elif inspect.isclass(value):
        owners = [base for base in reversed(value.__mro__) if base.__module__.startswith("millrace")]
        for member, method in [item for base in owners for item in vars(base).items()]:
            is_public = not member.startswith("_") or (member in PUBLIC_PROTOCOLS and method.__doc__)
            is_listed = getattr(getattr(millrace, member, None), "__func__", None) is method
            is_alias = getattr(method, "__name__", member) != member
            if is_public and not is_listed and not is_alias:
                yield from describe(f"{name}.{member}", method, value)


def parse(value):
    return ast.parse(textwrap.dedent(inspect.getsource(value))).body[0]


def sort_key(name):
    """Sorts the main functions first, then the other functions, then the classes."""
    value = getattr(millrace, name)
    return not inspect.ismethod(value), inspect.isclass(value), name


if __name__ == "__main__":
    names = sorted(millrace.__all__, key=sort_key)
    contents = ", ".join(f"[`{name}`](#{name.lower()})" for name in names)
    paragraphs = [text for name in names for text in describe(name, getattr(millrace, name))]
    print(INTRODUCTION, contents, *paragraphs, sep="\n\n")
