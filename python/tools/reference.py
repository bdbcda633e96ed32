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

This page describes the functions and classes of the `millrace` package, which is usually imported as \
`mill`. [The guide](../guides/python.md#use-the-python-package) shows how to use them, and \
Python's `help` adds the types and short examples.

Wherever a signature has `**options`, you can pass the job's [`Options`](#options), and a step that calls \
your function also accepts [`StepOptions`](#stepoptions). A signature without a result type returns a \
[`Dataset`](#dataset)."""

LISTS = {"Args": "", "Attributes": "", "Raises": "Raises "}
PUBLIC_PROTOCOLS = ("__iter__", "__arrow_c_stream__")
# The introduction explains these entries once, for all functions.
COMMON_OPTIONS = (
    "The job's options.",
    "Options for this step (see `StepOptions`) and for the whole job (see `Options`).",
)


def markdown(docstring):
    """Yields the paragraphs of a docstring in Google's style, without its examples."""
    for part in re.split(r"\n\n(?=\S)", docstring):
        section = re.fullmatch(r"(\w+):\n(.*)", part, re.S)
        title, body = (section[1], textwrap.dedent(section[2])) if section else ("", part)
        if title in LISTS:
            entries = [" ".join(entry.split()).split(": ", 1) for entry in re.split(r"\n(?=\S)", body)]
            lines = [
                f"- {LISTS[title]}`{name}`: {text}" for name, text in entries if text not in COMMON_OPTIONS
            ]
            if lines:
                yield "\n".join(lines)
        elif not body.startswith(">>>"):
            yield " ".join(part.split())


def signature(node):
    """Returns a function's parameters with their defaults, and its result type unless that is a Dataset."""
    if node.args.vararg and node.args.vararg.arg == "_":  # it exists only to be refused
        node.args.vararg = None
    for parameter in ast.walk(node.args):
        if isinstance(parameter, ast.arg):
            parameter.annotation = None
    parameters = re.sub(r"^self\b(, /)?(, )?", "", ast.unparse(node.args))
    result = ast.unparse(node.returns)
    return f"({parameters})" if result in ("Self", "Dataset") else f"({parameters}) -> {result}"


def describe_all(members, owner):
    """Yields the paragraphs about a list of names and values, with one entry for those that work alike."""
    families = {}
    for name, value in members:
        if not value.__doc__:
            sys.exit(f"{name} has no docstring")
        # For example, read_csv and read_json share their code, and differ only in the format's name.
        variant = re.split(r"[._]", name)[-1]
        key = (getattr(value, "__code__", name), re.sub(rf"\b{variant}\b", "", value.__doc__))
        families.setdefault(key, []).append((name, value))

    for first, *others in families.values():
        yield from describe(*first, owner)
        if others:
            names = [alias for _, value in others for alias in names_of(value, owner)]
            yield f"The following work analogously: {code_list(names)}."


def describe(name, value, owner):
    """Yields the paragraphs about a function, a property or a class."""
    parameters = signature(parse(value)) if inspect.isroutine(value) else ""
    yield f"{'###' if '.' in name else '##'} `{name}{parameters}`"
    yield from markdown(inspect.cleandoc(value.__doc__))
    if aliases := [alias for alias in names_of(value, owner) if alias != name.split(".")[-1]]:
        yield f"Also available as {code_list(aliases)}."
    if value is millrace.Options:
        fields = [field.target.id for field in parse(value).body if isinstance(field, ast.AnnAssign)]
        yield f"The options are {code_list(fields)}."
    elif inspect.isclass(value):
        yield from describe_all(public_members(name, value), value)


def public_members(name, cls):
    """Yields the qualified name and the value of each method and property that needs an entry."""
    owners = [base for base in reversed(cls.__mro__) if base.__module__.startswith("millrace")]
    for member, method in [item for base in owners for item in vars(base).items()]:
        is_public = not member.startswith("_") or (member in PUBLIC_PROTOCOLS and method.__doc__)
        is_listed = getattr(getattr(millrace, member, None), "__func__", None) is method
        is_alias = getattr(method, "__name__", member) != member
        if is_public and not is_listed and not is_alias:
            yield f"{name}.{member}", method


def names_of(value, owner):
    return [name for name in dir(owner) if getattr(owner, name) is value]


def code_list(names):
    return ", ".join(f"`{name}`" for name in names)


def parse(value):
    return ast.parse(textwrap.dedent(inspect.getsource(value))).body[0]


def sort_key(name):
    """Sorts the main functions first, then the other functions, then the classes."""
    value = getattr(millrace, name)
    return not inspect.ismethod(value), inspect.isclass(value), name


if __name__ == "__main__":
    names = sorted(millrace.__all__, key=sort_key)
    members = [(name, getattr(millrace, name)) for name in names]
    print(INTRODUCTION, *describe_all(members, millrace), sep="\n\n")
