// Package describe produces the output of `millrace describe`. It describes an input from a plan, writes the query
// that summarizes the columns, and formats the results as text. It runs no job and reads no file.
package describe

import (
	"cmp"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Input describes the files of an input. Its JSON form is the output of --json.
type Input struct {
	Files int64 `json:"files"`
	// Bytes is the size of the files as they are stored.
	Bytes  int64  `json:"bytes"`
	Format string `json:"format"`
	// Version is the version of a Delta table, or the snapshot ID of an Iceberg table. It is nil for other formats.
	Version *int64 `json:"version,omitempty,string"`
	// Compression lists the compression formats of the input's first few files. It is empty if these files aren't
	// compressed.
	Compression []string `json:"compression"`
	// CSV is the dialect of a CSV input. It is nil for other formats.
	CSV *Dialect `json:"csv,omitempty"`
	// Notes are the planner's remarks, such as warnings about doubtful guesses.
	Notes   []string `json:"notes"`
	Records int64    `json:"records"`
	Columns []Column `json:"columns"`
	// DistinctIsExact is true if the input is small enough to count its distinct values. Otherwise their
	// number is estimated.
	DistinctIsExact bool `json:"distinct_is_exact"`

	// hasNoFiles is true if a connector reads the input, such as a database table. Format is then its URL's scheme.
	hasNoFiles bool
}

// Dialect is the dialect of CSV files. Each field is named after its flag, such as --csv-skip.
type Dialect struct {
	Delimiter string   `json:"delimiter"`
	Quote     string   `json:"quote"`
	Escape    string   `json:"escape"`
	Header    bool     `json:"header"`
	Skip      uint32   `json:"skip"`
	Comment   string   `json:"comment"`
	Null      []string `json:"null,omitempty"`
	Decimal   string   `json:"decimal,omitempty"`
	Thousands string   `json:"thousands,omitempty"`
}

// Column describes one column.
type Column struct {
	Name string `json:"name"`
	Type string `json:"type"`
	// TimeFormat is the strftime format in which a text file writes the column's dates or times. It is empty for
	// ISO 8601.
	TimeFormat string `json:"time_format,omitempty"`
	// IsDoubtful means that the column keeps its text because that text has two readings. It has no minimum or maximum.
	IsDoubtful bool `json:"doubtful,omitempty"`
	// Summary is nil until the data has been read. Only the first maxSummarizedColumns columns get a summary.
	*Summary
}

// Summary describes the values of a column. A field is nil if it doesn't apply to these values.
type Summary struct {
	Nulls int64 `json:"nulls"`
	// Distinct is the number of distinct values, not counting NULL.
	Distinct int64    `json:"distinct"`
	Min      *string  `json:"min"`
	Max      *string  `json:"max"`
	Mean     *float64 `json:"mean"`
	// Stddev is the sample standard deviation.
	Stddev *float64 `json:"stddev"`
}

// New describes an input, given the plan of the query `FROM input`. The caller passes the total size of all files
// separately, because the plan lists only the first few files.
func New(explained *workpb.ExplainJobResponse, src *pb.Source, bytes int64) *Input {
	plan := explained.GetPlan()
	in := &Input{
		Files: explained.GetFragments(), Bytes: bytes, Format: jobspec.EnumShortName(plan.GetFormat()),
		Compression: []string{}, Notes: note.Texts(plan.GetNotes()),
	}
	for _, f := range plan.GetFragments() {
		name := jobspec.EnumShortName(f.GetCompression())
		if jobspec.IsCompressed(f.GetCompression()) && !slices.Contains(in.Compression, name) {
			in.Compression = append(in.Compression, name)
		}
	}

	// A lakehouse table or a connector is described by its own format, rather than by that of its data files.
	for _, s := range plan.GetSnapshots() {
		in.Format = jobspec.EnumShortName(s.GetFormat())
		in.Version = new(s.GetVersion())
		if plan.GetFragments()[0].GetPath() == "" {
			in.Files = 0
		}
	}
	if kind := connectorspec.KindForSource(src); kind != nil {
		in.Format = kind.Schemes[0]
		in.hasNoFiles = true
		in.Files = 0
	}
	if plan.GetFormat() == pb.Format_FORMAT_CSV {
		in.CSV = dialectFromProto(plan.GetCsv())
	}

	// The query's result has the same columns as the input, but may use a substitute for some types, such as
	// VARCHAR for TIMETZ. So take each column's type from the input if possible.
	inputColumnsByName := map[string]*workpb.Column{}
	for _, c := range plan.GetColumns() {
		inputColumnsByName[c.GetName()] = c
	}
	for _, c := range plan.GetResultColumns() {
		c = cmp.Or(inputColumnsByName[c.GetName()], c)
		column := Column{Name: c.GetName(), Type: c.GetType(), TimeFormat: c.GetTimeFormat(), IsDoubtful: c.GetDoubtful()}
		in.Columns = append(in.Columns, column)
	}

	in.DistinctIsExact = bytes <= maxExactDistinctBytes
	return in
}

func dialectFromProto(csv *pb.Csv) *Dialect {
	d := &Dialect{
		Delimiter: csv.GetDelimiter(), Quote: csv.GetQuote(), Escape: csv.GetEscape(), Header: csv.GetHeader(), Skip: csv.GetSkip(),
		Comment: csv.GetComment(), Null: csv.GetNulls(), Decimal: csv.GetDecimal(), Thousands: csv.GetThousands(),
	}
	if d.Delimiter == jobspec.WhitespaceDelimiter {
		d.Delimiter = "whitespace"
	}
	return d
}
