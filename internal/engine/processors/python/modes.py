# Adapts a function to the options inputs, column and filter. call_filter_column.go has the other half.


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


def as_column(function, name, filters, batches):
    """Returns a function whose result has one column, with a value for each record of the call."""

    def finish(result, rows):
        if hasattr(result, "__next__") and not hasattr(result, "read"):  # a file is not its lines
            result = list(result)
        if batches:
            check_length(result, rows)
            if is_series(result):
                check_order([sys.modules["pandas"].RangeIndex(rows), result.index])
        if filters:
            result = truth_values(result) if batches else is_true(result)
        return {name: result}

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
