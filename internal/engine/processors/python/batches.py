# The arguments and results of a function of batches.


def import_required(package, purpose):
    try:
        return __import__(package)
    except ImportError as error:
        raise Refused("%s needs %s, which %s lacks (%s): install it there, or name another interpreter"
                      % (purpose, package, sys.executable, error), "ineligible") from None


def make_batch_converter(to):
    """Selects the reader for T frames, and returns a function that converts a frame's content to the format `to`."""
    global pa, read_table
    if to not in ("numpy", "pandas"):
        pa = import_required("pyarrow", "a function that is called for each batch")
    if to not in ("numpy", "pandas", "polars"):
        return track_batch_size
    import_required(to, "--python-batches=" + to)
    read_table = HELPERS.receive
    return lambda make: track_batch_size(make())


def track_batch_size(batch):
    """Notes the number of a batch's rows, for looks_like_ids."""
    global max_batch_rows
    rows = batch[next(iter(batch))] if isinstance(batch, dict) and batch else batch
    max_batch_rows = max(max_batch_rows, len(rows))
    return batch


def read_table(source):
    return pa.ipc.open_stream(source).read_all()


class TableResults(Results):
    """Sends the results of a function of batches."""

    row_iterable_types = ()
    add_returned = add = Results.add_tables


class Grouped(Serial):
    """Calls the function for each group; call_groups.go has the other half. It treats groups as records, so that the
    cursor identifies the group of a slow or crashed call.

    A record of a C frame is a bytes object with the message that a T frame would have for that group. The results of
    each call end with None."""

    def __init__(self, wire: Wire, settings: dict) -> None:
        super().__init__(wire, settings)
        self.with_batch, self.function = self.function, self.call

    def call(self, group: object) -> tuple:
        """Returns the result in a tuple, which call_each passes to add_returned whatever the result's type."""
        return (self.with_batch(read_table(io.BytesIO(group)) if type(group) is bytes else group),)

    def call_each(self, groups: list, results: Results) -> tuple:
        return super().call_each(groups, TableResults(self.wire, results.request))

    def add_returned(self, result: tuple, results: Results) -> None:
        super().add_returned(result[0], results)
        results.pickler.dump(None)
