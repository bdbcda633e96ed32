# The arguments and results of a function that reads splits.


def make_split_reader(function, module, columns):
    """Returns a function of a record. If the module defines __millrace_read__, that hook makes the call."""
    call = vars(module).get("__millrace_read__") or (lambda read, *arguments: read(*arguments))

    def read(split):
        result = call(function, split, list(columns) or None)
        return iter([result]) if type(result) in (dict, str) else result  # call_each would take it for a record

    return read


def is_row(items):
    """Whether a list has the cells of one row, as from csv.reader. Each cell would become a record."""
    return any(isinstance(item, str) or is_number(item) for item in items)


class SplitResults(Results):
    """Sends records and tables, as they come. A dict is a table if all its values are lists or arrays."""

    row_iterable_types = ()
    dicts_are_tables = None  # decided by the request's first dict
    add_record = Results.add

    def add_returned(self, result):
        """Adds the value that a call has returned."""
        if isinstance(result, list):
            self.add_list(result)
        else:
            self.add(result)

    def add(self, result):
        """Adds a value that a call has yielded, or that is in a list."""
        if type(result) is dict or isinstance(result, Mapping):
            self.add_dict(result)
        elif is_record(result) or is_number(result):
            self.add_line_or_record(result)
        elif hasattr(type(result), "columns"):
            self.add_tables(result)
        elif isinstance(result, list) and not is_row(result):
            self.add_list(result)
        elif hasattr(result, "__next__") or hasattr(result, "read_next_batch"):
            for part in result:
                self.add(part)
        elif result is not None:
            raise Refused("it gave a value of type %s; yield Arrow batches, DataFrames, or records such as "
                          "dict(zip(names, row)): %s" % (type_name(result), preview(result)))

    def add_list(self, parts):
        for part in parts:
            (self.add_line_or_record if is_record(part) else self.add)(part)

    def add_line_or_record(self, record):
        self.add_record({"line": record} if isinstance(record, str) else record)

    def add_dict(self, result):
        is_table = bool(result) and not any(map(is_single_value, result.values()))
        if self.dicts_are_tables == (not is_table):
            raise Refused("it gave a dict with only lists, which is a table, and one with single values, which is a "
                          "record; put each record into a list, as in yield [record]: %s" % preview(result))
        if is_table and any(hasattr(type(value), "columns") for value in result.values()):
            raise Refused("it gave a dict of tables, with the keys %s; yield each table, as in "
                          "yield from tables.values()" % preview(list(result)))
        self.dicts_are_tables = is_table
        (self.add_tables if is_table else self.add_record)(result)


Results = SplitResults  # for Serial and Shared
