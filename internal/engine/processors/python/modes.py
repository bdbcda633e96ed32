# Adapts a function to the options inputs, column and filter. call_filter_column.go has the other half.
import _operator
import itertools

# The most values in one list of results. It divides maxResultBatchRows in results.go. pickle writes a list of more than
# 1,000 values in several steps, for each of which the decoder would copy the list.
MAX_RUN_VALUES = 512


def with_inputs(function, names):
    """Returns a function of a record or a batch that passes some columns as arguments."""

    def call(record):
        if type(record) is str:
            record = {"line": record}
        try:
            values = [record[name] for name in names]
        except KeyError as error:
            raise Refused("the record lacks the column %s, which is one of the function's inputs" % error, "bad") from None
        return function(*values)

    return call


def column_value(result: object, filters: bool, batches: bool = False, rows: int = 0) -> object:
    """Returns what a call's result adds to the column: a value, or with batches a value for each of the rows."""
    if hasattr(result, "__next__") and not hasattr(result, "read"):  # a file is not its lines
        result = list(result)
    if batches:
        check_length(result, rows)
        if is_series(result):
            check_order([sys.modules["pandas"].RangeIndex(rows), result.index])
    if filters:
        result = truth_values(result) if batches else is_true(result)
    return result


def as_column(function, name, filters, batches):
    """Returns a function whose result has one column, with a value for each record of the call."""

    def finish(result, rows):
        return {name: column_value(result, filters, batches, rows)}

    async def finish_later(pending, rows):
        result = await pending if hasattr(pending, "__await__") else pending
        return finish([item async for item in result] if hasattr(result, "__aiter__") else result, rows)

    def call(argument):
        rows = batches and len(argument[next(iter(argument))] if isinstance(argument, dict) else argument)
        result = function(argument)
        return finish_later(result, rows) if is_pending(result) else finish(result, rows)

    return call


def check_length(values, rows):
    if hasattr(type(values), "columns") or is_single_value(values) or not hasattr(values, "__len__"):
        raise Refused("it returned one %s; return a list or an array with a value for each record" % type_name(values))
    if len(values) != rows:
        raise Refused("it returned %d values for %d records; return one for each" % (len(values), rows))


def truth_values(values):
    """Converts a column to a list of bools. bool() alone would treat NaN, [False] and Arrow scalars as true."""
    if getattr(values, "ndim", 1) > 1:
        raise Refused("it returned an array of the shape %s; return one value for each record" % (tuple(values.shape),))
    convert = getattr(values, "to_pylist", None) or getattr(values, "tolist", None)
    return [is_true(v) and bool(v == v) for v in (convert() if convert else values)]


def is_true(value):
    return type(value).__name__ != "NAType" and bool(value)


def apply_modes(function, settings):
    if settings["inputs"]:
        function = with_inputs(function, settings["inputs"])
    if settings["column"]:
        function = as_column(function, settings["column"], settings["filter"], settings["batches"])
    return function


class Columnar(Serial):
    """Calls a per-record function that sets a column or filters. It does the work of apply_modes for many records at
    once, because a wrapper around each call would cost more than a small function."""

    def __init__(self, wire: Wire, settings: dict) -> None:
        super().__init__(wire, dict(settings, inputs=[], column=""))
        self.settings = settings

    def call_each(self, groups: list, results: Results) -> tuple:
        return self.call_each_with_codec(groups, ColumnResults(self.wire, results.request, self.settings))


class ColumnResults(CodecResults):
    """The values of a column, and their own codec. Consecutive scalars and texts are sent as one list, and any other
    value as a record."""

    def __init__(self, wire: Wire, request: int, settings: dict) -> None:
        super().__init__(wire, request)
        self.inputs, self.name, self.filters = settings["inputs"], settings["column"], settings["filter"]

    codec = property(lambda self: self)

    def bind(self, function: object, records: list) -> tuple:
        if not self.inputs:
            return function, records
        try:
            arguments = list(map(_operator.itemgetter(*self.inputs), records))
        except (KeyError, TypeError):  # the records are lines, or one lacks a column
            return with_inputs(function, self.inputs), records
        return function if len(self.inputs) == 1 else lambda values: function(*values), arguments

    def encode(self, result: object) -> "str | bytes":
        if type(result) is str and (result.isascii() or result.isprintable()):  # it has no half of a surrogate pair
            return result
        row = {self.name: column_value(result, self.filters)}
        self.clear()
        try:
            self.pickler.dump(apply_shortcuts(row) if self.reduced else row)
        except Exception as error:
            raise unwritable_error(row, error) from None
        return self.pickled.getvalue()

    def flush(self) -> int:
        self.clear()
        for is_pickled, run in itertools.groupby(self.values, bytes.__instancecheck__):
            if is_pickled:
                self.pickled.writelines(run)
                continue
            run = list(map(bool, run) if self.filters else run)
            for start in range(0, len(run), MAX_RUN_VALUES):
                self.pickler.dump(run[start:start + MAX_RUN_VALUES])
        self.values.clear()
        return super().flush()
