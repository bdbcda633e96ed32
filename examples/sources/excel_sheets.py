"""A recipe of docs/guides/sources.md."""
import glob, openpyxl
import millrace as mill

def read_sheet(split):
    path, sheet = split
    rows = openpyxl.load_workbook(path, read_only=True, data_only=True)[sheet].values
    names = next(rows, ())
    for row in rows:
        if any(cell is not None for cell in row):
            yield {name: cell for name, cell in zip(names, row) if name is not None}

sheets = [(path, sheet) for path in sorted(glob.glob("*.xlsx"))
          for sheet in openpyxl.load_workbook(path, read_only=True).sheetnames]
sales = mill.read_splits(sheets, read_sheet)
