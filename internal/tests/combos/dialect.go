package combos

import (
	"math/rand/v2"
	"strings"
)

// Dialect says how a job's input files are written, and how the job names them.
type Dialect struct {
	Format      string
	Compression string // none, gzip or zstd
	Named       string // how the job names its files: folder, glob or list
	Ends        string // the line ending
	Ragged      bool   // the last line of each file has no line ending

	Delimiter, Quote, Escape string // for CSV only
	Header                   bool
	Quoted                   bool   // all fields are quoted
	Null                     string // how NULL is written
	Dates                    string // the date format, as a Go time layout
	Skip                     int    // the number of preamble lines at the start of each file
	Blank                    bool   // files without records have no header either
	Said                     bool   // the job specifies the dialect
	Odd                      bool   // DuckDB can't detect the dialect, so the job specifies it

	United   bool // each file omits the columns that are all NULL in it
	Relative bool // the job's paths are relative to its folder

	Sparse   bool // JSON leaves null fields out
	RowGroup int  // rows in a Parquet row group, or in an Arrow batch
	Stream   bool // Arrow as a stream, not as a file
}

const isoDates = "2006-01-02"

func newDialect(r *rand.Rand) Dialect {
	d := Dialect{
		Format:      pick(r, "lines", "csv", "csv", "csv", "json", "json", "parquet", "arrow"),
		Compression: "none", Named: pick(r, "folder", "glob", "list"), Ends: "\n",
		Delimiter: ",", Quote: `"`, Escape: `"`, Header: true, Dates: isoDates,
		Sparse: r.IntN(2) == 0, RowGroup: pick(r, 1, 7, 1000), Stream: r.IntN(2) == 0,
	}
	d.Relative = r.IntN(4) == 0
	if d.Format == "parquet" || d.Format == "arrow" {
		d.United = r.IntN(5) == 0
		return d
	}
	d.Compression = pick(r, "none", "none", "none", "gzip", "zstd")
	d.Ends = pick(r, "\n", "\n", "\r\n")
	d.Ragged = r.IntN(4) == 0
	if d.Format == "csv" {
		d.vary(r)
	}
	return d
}

// vary randomizes the CSV options. If the job doesn't specify the dialect, vary uses only options that can be
// detected.
func (d *Dialect) vary(r *rand.Rand) {
	d.Said = r.IntN(2) == 0
	d.Quoted = r.IntN(5) == 0
	d.Dates = pick(r, isoDates, isoDates, "02/01/2006", "02.01.2006", "01/02/2006")
	d.Delimiter = pick(r, ",", ",", ";", "\t", "|")
	if d.Said {
		d.Delimiter = pick(r, d.Delimiter, "^", "||")
		d.Quote = pick(r, `"`, `"`, "'")
		d.Escape = pick(r, d.Quote, d.Quote, `\`)
		d.Header = r.IntN(4) > 0
		d.Null = pick(r, "", "", "NA")
		d.Skip = r.IntN(6) / 4 * r.IntN(4)
	}
	d.Blank = r.IntN(2) == 0
	d.United = d.Header && r.IntN(5) == 0
}

// columns returns the column names that a query sees. CSV without a header gets the names column0, column1 and so
// on.
func (d Dialect) columns(data Data) []string {
	names := make([]string, len(data.Columns))
	for i, c := range data.Columns {
		names[i] = c.Name
		if d.Format == "csv" && !d.Header {
			names[i] = "column" + string(rune('0'+i))
		}
	}
	return names
}

// extension returns the extension of the files, including the suffix for the compression.
func (d Dialect) extension() string {
	ending := map[string]string{"lines": ".txt", "csv": ".csv", "json": ".jsonl", "parquet": ".parquet", "arrow": ".arrow"}[d.Format]
	return ending + map[string]string{"gzip": ".gz", "zstd": ".zst"}[d.Compression]
}

// job returns the fields of the job file's source that describe the dialect.
func (d Dialect) job() map[string]any {
	source := map[string]any{"format": d.Format}
	if d.United {
		source["union_by_name"] = true
	}
	if d.Format != "csv" || !d.Said && !d.Odd {
		return source
	}
	csv := map[string]any{"delimiter": d.Delimiter, "quote": d.Quote, "escape": d.Escape, "header": d.Header}
	if d.Skip > 0 {
		csv["skip"] = d.Skip
	}
	if d.Null != "" {
		csv["nulls"] = []string{d.Null}
	}
	if d.saysDates() {
		csv["date_format"] = d.strftime()
		csv["timestamp_format"] = d.strftime() + " %H:%M:%S"
	}
	source["csv"] = csv
	return source
}

// saysDates reports whether the job specifies the date format.
func (d Dialect) saysDates() bool { return d.Format == "csv" && d.Said && d.Dates != isoDates }

// strftime returns the date format in DuckDB's syntax.
func (d Dialect) strftime() string {
	return strings.NewReplacer("2006", "%Y", "01", "%m", "02", "%d").Replace(d.Dates)
}

// isText reports whether the files are text.
func (d Dialect) isText() bool { return d.Format != "parquet" && d.Format != "arrow" }
