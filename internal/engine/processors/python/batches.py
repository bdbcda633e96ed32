# The arguments and results of a function of batches.


def need(package, purpose):
    try:
        return __import__(package)
    except ImportError as error:
        raise Refused("%s needs %s, which %s lacks (%s): install it there, or name another interpreter"
                      % (purpose, package, sys.executable, error), "ineligible") from None


def converter(to):
    """Chooses how the frame T is read. Returns the function that makes its content the argument."""
    global pa, read_table
    if to not in ("numpy", "pandas"):
        pa = need("pyarrow", "a function that is called for each batch")
    if to not in ("numpy", "pandas", "polars"):
        return counted
    need(to, "--python-batches=" + to)
    read_table = HELPERS.receive
    return lambda make: counted(make())


def counted(batch):
    """Notes the number of a batch's rows, for looks_like_ids."""
    global given_rows
    rows = batch[next(iter(batch))] if isinstance(batch, dict) and batch else batch
    given_rows = max(given_rows, len(rows))
    return batch


def read_table(source):
    return pa.ipc.open_stream(source).read_all()


class Tables(Results):
    """Sends the results of a function of batches."""

    sequences = ()
    take = add = Results.add_tables
