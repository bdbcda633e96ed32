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
