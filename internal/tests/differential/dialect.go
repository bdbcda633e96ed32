package differential

import (
	"math/rand/v2"
	"strings"
)

// FileDialect specifies how a job's input files are written, and how the job refers to them.
type FileDialect struct {
	Format            string
	Compression       string // none, gzip or zstd
	PathStyle         string // how the job names its files: folder, glob or list
	LineEnding        string // LF or CRLF
	OmitsFinalNewline bool   // the last line of each file has no line ending

	Delimiter, Quote, Escape string // for CSV only
	HasHeader                bool
	QuotesAllFields          bool   // all fields are quoted
	NullText                 string // how NULL is written
	DateLayout               string // the date format, as a Go time layout
	PreambleLines            int    // the number of preamble lines at the start of each file
	OmitsHeaderIfEmpty       bool   // files without records have no header either
	IsUserSpecified          bool   // the job specifies the dialect
	IsUndetectable           bool   // DuckDB can't detect the dialect, so the job specifies it

	UnionByName       bool // each file omits the columns that are all NULL in it
	UsesRelativePaths bool // the job's paths are relative to its folder

	OmitsNullFields bool // JSON leaves null fields out
	RowGroupRows    int  // rows in a Parquet row group, or in an Arrow batch
	IsArrowStream   bool // Arrow as a stream, not as a file
}

const isoDateLayout = "2006-01-02"

// randomDialect picks a format and its options. CSV is the most likely format, because it has the most options.
func randomDialect(r *rand.Rand) FileDialect {
	d := FileDialect{
		Format:      pickRandom(r, "lines", "csv", "csv", "csv", "json", "json", "parquet", "arrow"),
		Compression: "none", PathStyle: pickRandom(r, "folder", "glob", "list"), LineEnding: "\n",
		Delimiter: ",", Quote: `"`, Escape: `"`, HasHeader: true, DateLayout: isoDateLayout,
		OmitsNullFields: r.IntN(2) == 0, RowGroupRows: pickRandom(r, 1, 7, 1000), IsArrowStream: r.IntN(2) == 0,
	}
	d.UsesRelativePaths = r.IntN(4) == 0
	if d.Format == "parquet" || d.Format == "arrow" {
		d.UnionByName = r.IntN(5) == 0
		return d
	}

	d.Compression = pickRandom(r, "none", "none", "none", "gzip", "zstd")
	d.LineEnding = pickRandom(r, "\n", "\n", "\r\n")
	d.OmitsFinalNewline = r.IntN(4) == 0
	if d.Format == "csv" {
		d.randomizeCSVOptions(r)
	}
	return d
}

// randomizeCSVOptions randomizes the CSV options. Unless the job specifies the dialect, it uses only options that can
// be detected.
func (d *FileDialect) randomizeCSVOptions(r *rand.Rand) {
	d.IsUserSpecified = r.IntN(2) == 0
	d.QuotesAllFields = r.IntN(5) == 0
	d.DateLayout = pickRandom(r, isoDateLayout, isoDateLayout, "02/01/2006", "02.01.2006", "01/02/2006")
	d.Delimiter = pickRandom(r, ",", ",", ";", "\t", "|")

	if d.IsUserSpecified {
		d.Delimiter = pickRandom(r, d.Delimiter, "^", "||")
		d.Quote = pickRandom(r, `"`, `"`, "'")
		d.Escape = pickRandom(r, d.Quote, d.Quote, `\`)
		d.HasHeader = r.IntN(4) > 0
		d.NullText = pickRandom(r, "", "", "NA")
		d.PreambleLines = r.IntN(6) / 4 * r.IntN(4) // none in most files, and at most three
	}

	d.OmitsHeaderIfEmpty = r.IntN(2) == 0
	d.UnionByName = d.HasHeader && r.IntN(5) == 0
}

// columnNames returns the column names that a query sees. CSV without a header gets the names column0, column1 and so
// on.
func (d FileDialect) columnNames(data InputData) []string {
	names := make([]string, len(data.Columns))
	for i, c := range data.Columns {
		names[i] = c.Name
		if d.Format == "csv" && !d.HasHeader {
			names[i] = "column" + string(rune('0'+i))
		}
	}
	return names
}

// extension returns the extension of the files, including the suffix for the compression.
func (d FileDialect) extension() string {
	ending := map[string]string{"lines": ".txt", "csv": ".csv", "json": ".jsonl", "parquet": ".parquet", "arrow": ".arrow"}[d.Format]
	return ending + map[string]string{"gzip": ".gz", "zstd": ".zst"}[d.Compression]
}

// sourceOptions returns the fields of the job file's source that describe the dialect.
func (d FileDialect) sourceOptions() map[string]any {
	source := map[string]any{"format": d.Format}
	if d.UnionByName {
		source["union_by_name"] = true
	}
	if d.Format != "csv" || !d.IsUserSpecified && !d.IsUndetectable {
		return source
	}

	csv := map[string]any{"delimiter": d.Delimiter, "quote": d.Quote, "escape": d.Escape, "header": d.HasHeader}
	if d.PreambleLines > 0 {
		csv["skip"] = d.PreambleLines
	}
	if d.NullText != "" {
		csv["nulls"] = []string{d.NullText}
	}
	if d.specifiesDateFormat() {
		csv["date_format"] = d.strftimeFormat()
		csv["timestamp_format"] = d.strftimeFormat() + " %H:%M:%S"
	}
	source["csv"] = csv
	return source
}

// specifiesDateFormat reports whether the job specifies the date format.
func (d FileDialect) specifiesDateFormat() bool {
	return d.Format == "csv" && d.IsUserSpecified && d.DateLayout != isoDateLayout
}

// strftimeFormat returns the date format in DuckDB's syntax.
func (d FileDialect) strftimeFormat() string {
	return strings.NewReplacer("2006", "%Y", "01", "%m", "02", "%d").Replace(d.DateLayout)
}

// isText reports whether the files are text.
func (d FileDialect) isText() bool { return d.Format != "parquet" && d.Format != "arrow" }
