"""Finds the Datasets that one action uses twice, and must compute only once.

A job is a chain of steps, and each of its tables that has steps runs as a separate job, so the steps that two
chains have in common would run in both. That is harmless for deterministic queries. However, a function would
be called twice for each record, and a random step would give each chain different records. Such a *shared*
step therefore runs first, and both chains read its stored result.

If a function doesn't declare its columns, its records are *uneven*: each keeps its own keys and types on the
way to the next function, even through some queries. A stored result, in contrast, has a single schema. If a
function may receive uneven records from a shared step, the result therefore gets an extra column with the
pickle of each record, and that function's chain starts by unpickling it. Only workers unpickle these records,
because the caller may not trust a cluster.

Python can't represent every SQL value, such as an interval of one month. For this reason, the records are
pickled before the queries that follow a function, and each chain repeats those queries. After `with_column`,
only the function's column is pickled.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

# A false match, as in a column's name, only costs a temporary file.
_RANDOM = r"""\b(random|uuid|uuidv4|uuidv7|gen_random_uuid)"?\s*\(
| \bUSING\s+SAMPLE\b | \bTABLESAMPLE\b | \bDISTINCT\s+ON\b
| hash\(hash\(row_number  # a seed's numbers depend on the order of the records"""
_REORDERS = r"\b(JOIN|GROUP\s+BY|ORDER\s+BY|DISTINCT)\b"
_TAKES_BY_POSITION = r"\b(LIMIT|OFFSET)\s+[\d($]"
_UNIFIES_SCHEMA = rf"{_TAKES_BY_POSITION} | \b(GROUP\s+BY|ORDER\s+BY|SELECT\s+DISTINCT|QUALIFY)\b"
_QUOTE_OR_COMMENT = re.compile(
    r"""\b[eE]'(?:[^'\\]|\\.|'')*' | '[^']*' | "[^"]*" | (?<![\w$])(\$\w*\$).*?\1 | --[^\r\n]* | /\*""",
    re.DOTALL | re.VERBOSE,
)
_COMMENT_MARK = re.compile(r"/\*|\*/")


def _without_comments(query: str) -> str:
    """Returns a query with a space in place of each comment. Block comments nest, and quoted text is kept."""
    kept, at = [], 0
    while found := _QUOTE_OR_COMMENT.search(query, at):
        kept += [query[at : found.start()], " " if found[0].startswith(("--", "/*")) else found[0]]
        at = found.end()
        depth = int(found[0] == "/*")
        while depth and (mark := _COMMENT_MARK.search(query, at)):
            depth += 1 if mark[0] == "/*" else -1
            at = mark.end()
    return "".join(kept) + query[at:]


def _matches(pattern: str, query: str) -> bool:
    return bool(re.search(pattern, query, re.IGNORECASE | re.VERBOSE))


def unifies_schema(query: str) -> bool:
    """Reports whether a query is certain to give all records one schema, because it can't run row by row."""
    return _matches(_UNIFIES_SCHEMA, _QUOTE_OR_COMMENT.sub(" ", _without_comments(query)))


@dataclass(frozen=True, eq=False, repr=False)
class Step:
    """The identity of a stage. Two calls of `sample` make equal stages, but separate steps.

    Attributes:
        inputs: The previous step, and the last step of each new table.
        table_names: The tables that came with this stage.
        reads_only: For a plain `limit`, the number of records that it reads.
        has_function: This step or an earlier one is a function.
        is_random: This step or an earlier one may produce different records in each run.
        is_reordered: This step or an earlier one may order its records differently in each run.
        is_uneven: Each record of this step may have its own keys and types.
        uneven_input: The previous step, if it is uneven and this step may get its records unchanged.
        uneven_columns: The only columns that are uneven, if these are known.
        is_function: This step is a function.
        draws: This step itself is nondeterministic, regardless of its inputs.
    """

    inputs: tuple[Step, ...] = ()
    table_names: tuple[str, ...] = ()
    reads_only: int | None = None
    has_function: bool = False
    is_random: bool = False
    is_reordered: bool = False
    is_uneven: bool = False
    uneven_input: Step | None = None
    uneven_columns: tuple[str, ...] = ()
    is_function: bool = False
    draws: bool = False


def new_step(query: str | None, inputs: Iterable[Step], table_names: Iterable[str]) -> Step:
    """Returns a new step for a query, or with None for a function."""
    inputs, text = tuple(inputs), _without_comments(query or "")
    is_reordered = _matches(_REORDERS, text) or any(step.is_reordered for step in inputs)
    draws = _matches(_RANDOM, text) or (is_reordered and _matches(_TAKES_BY_POSITION, text))
    limit = re.fullmatch(r"FROM input LIMIT (\d+)(?: OFFSET (\d+))?", text)
    return Step(
        inputs,
        tuple(table_names),
        reads_only=sum(map(int, limit.groups("0"))) if limit else None,
        has_function=query is None or any(step.has_function for step in inputs),
        is_random=draws or any(step.is_random for step in inputs),
        is_reordered=is_reordered,
        is_function=query is None,
        draws=draws,
    )


def _readers_by_step(last: Step) -> Mapping[Step, list[Step]]:
    """Returns each step before the last one, with the steps that read it."""
    reads: dict[Step, list[Step]] = {}
    pending = [last]
    while pending:
        reader = pending.pop()
        for step in reader.inputs:
            if step not in reads:
                pending.append(step)
            reads.setdefault(step, []).append(reader)
    return reads


def shared_steps(last: Step) -> Mapping[Step, list[Step]]:
    """Returns the steps to compute once, each with its readers."""
    readers, shared = _readers_by_step(last), {}
    repeated = {step for step in uneven_readers(last) if not step.is_function and not step.draws}
    for step in readers:
        if len(readers[step]) > 1 and (step.has_function or step.is_random):
            first = step
            while first in repeated and first.uneven_input:
                first = first.uneven_input
            shared[first] = readers[first]
    return shared


def uneven_readers(last: Step) -> set[Step]:
    """Returns the functions that may get uneven records, and the steps that pass these records to them."""
    found: set[Step] = set()
    for function in (step for step in (last, *_readers_by_step(last)) if step.is_function):
        step = function
        while step.uneven_input and step not in found:
            found.add(step)
            step = step.uneven_input
    return found
