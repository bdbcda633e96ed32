package combos

import (
	"encoding/json"
	"fmt"
	"maps"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/engine/duckdb"
)

// Job is a random job. It holds everything that was generated from its seed, so that it can be shrunk, saved, and
// run again.
type Job struct {
	Seed    uint64
	Zone    string
	Data    Data
	Dialect Dialect
	Steps   []Step
	Cut     map[string]int
	Slots   int
	Sink    Sink

	Tables     []NamedTable
	Partitions int // 0 leaves the choice to the planner
	// Binding means that the job's only step is a query of bindingGrammar.
	Binding bool
	// Remote means that the job reads its files through the test's S3 server. See diskBucket.
	Remote bool
}

// Step is one transformation of all records: some stages of the job, and their equivalent in SQL.
type Step struct {
	Stages []map[string]any
	// Means is the SQL that has the same effect as the step. It creates the table `next` from the tables `input`
	// and `source`.
	Means string
	Order Order
	// Text means that the output is lines instead of records.
	Text bool
	// Bytes means that the output is exactly the concatenated bytes of the input files.
	Bytes bool
}

// Order is what a step does to the order of records.
type Order int

const (
	// Keeps means that the step preserves the order.
	Keeps Order = iota
	// Loses means that the records may come out in any order.
	Loses
	// Sets means that the step sorts the records, whatever their earlier order.
	Sets
)

// Sink is where the result goes.
type Sink struct {
	Format string // empty for the format that the last stage produces
	Folder bool
	Single bool
}

var zones = []string{"UTC", "UTC", "Europe/Vienna", "America/New_York", "Asia/Kolkata"}

// newJob generates a job without steps. The steps are added later, because the possible steps depend on the
// columns.
func newJob(seed uint64) (*Job, *rand.Rand) {
	r := rand.New(rand.NewPCG(seed, 0))
	if seed%3 == 0 {
		return newBindingJob(seed, r), r
	}
	j := &Job{
		Seed: seed, Dialect: newDialect(r), Slots: 1 + r.IntN(maxSlots),
		Zone: pick(r, zones...),
	}
	files := pick(r, 1, 1, 2, 3, 10, 1+r.IntN(40))
	most := pick(r, 30, 30, 30, 1000)
	if r.IntN(40) == 0 {
		files = 300
		most = 10
	}
	if j.Dialect.Format == "json" {
		// Limit the number of JSON files, so that every file affects the detected order of columns.
		files = min(files, 64)
	}
	j.Data = newData(r, j.Dialect.Format, files, most)
	if j.Dialect.Dates != isoDates {
		j.Data.clarifyDates()
	}
	if len(j.Data.Columns) == 1 {
		// Write null fields explicitly, because DuckDB would detect {} and {"a":1} as maps.
		j.Dialect.Sparse = false
	}
	j.Cut = newCut(r, j.Data.records())
	j.Sink = Sink{Folder: r.IntN(3) == 0, Single: r.IntN(2) == 0}
	j.Partitions = pick(r, 0, 0, 0, 0, 1, 2, 3, 7)
	if r.IntN(3) == 0 && j.Data.records() <= maxJoinedRecords {
		j.Tables = newTables(r)
		j.Partitions = pick(r, 0, 1, 2, 3, 3, 7)
	}
	return j, r
}

func newCut(r *rand.Rand, records int) map[string]int {
	switch r.IntN(8) {
	case 0:
		return map[string]int{"batches": pick(r, 1, 2, 7, 40)}
	case 1:
		return map[string]int{"records": max(1, records/pick(r, 1, 5, 40))}
	case 2:
		return map[string]int{"bytes": max(1000, records*pick(r, 1, 10))}
	case 3:
		return map[string]int{"files": pick(r, 2, 50)}
	}
	return nil
}

// path returns the path of file i, relative to the job's folder.
func (j *Job) path(i int) string {
	return filepath.Join("in", j.Data.Files[i].Folder, fmt.Sprintf("f%03d%s", i, j.Dialect.extension()))
}

// given returns the path of file i as the job spells it.
func (j *Job) given(dir string, i int) string { return location.Join(j.base(dir), j.path(i)) }

// diskBucket is an S3 bucket that the tests serve from the local disk. Its keys are the paths of temporary files.
const diskBucket = "s3://disk"

// reach returns the path or bucket URL by which the job refers to a local folder.
func (j *Job) reach(dir string) string {
	if j.Remote {
		return diskBucket + dir
	}
	return dir
}

// base returns the prefix of the paths in the job.
func (j *Job) base(dir string) string {
	if j.Dialect.Relative {
		return ""
	}
	return j.reach(dir)
}

// files returns the paths, or the pattern, that the job names.
func (j *Job) files(dir string) []string {
	switch j.Dialect.Named {
	case "folder":
		return []string{location.Join(j.base(dir), "in")}
	case "glob":
		return []string{location.Join(j.base(dir), "in", "**", "*"+j.Dialect.extension())}
	}
	return j.paths(j.base(dir))
}

// columns returns the indexes of the columns that a file contains.
func (j *Job) columns(file int) []int {
	if j.Dialect.United {
		return j.Data.has(file)
	}
	all := make([]int, len(j.Data.Columns))
	for i := range all {
		all[i] = i
	}
	return all
}

func (j *Job) order() []int {
	var order []int
	for file, f := range j.Data.Files {
		for _, c := range j.columns(file) {
			if !slices.Contains(order, c) && !(j.Dialect.Blank && len(f.Rows) == 0) {
				order = append(order, c)
			}
		}
	}
	return order
}

func (j *Job) paths(dir string) []string {
	all := make([]string, len(j.Data.Files))
	for i := range all {
		all[i] = location.Join(dir, j.path(i))
	}
	return all
}

// file returns the job file, as JSON.
func (j *Job) file(dir string) ([]byte, error) {
	source := j.Dialect.job()
	source["files"] = j.files(dir)
	if j.Dialect.Relative {
		source["folder"] = dir
	}
	if j.Data.Huge {
		source["max_record_bytes"] = hugeLimit
	}
	job := map[string]any{"source": source, "time_zone": j.Zone, "retries": 0}
	var stages []map[string]any
	for _, step := range j.Steps {
		stages = append(stages, step.Stages...)
	}
	job["stages"] = stages
	batch := map[string]int{}
	tables := map[string]string{}
	for _, stage := range stages {
		// Set partitions only if some stage can use them, because other jobs refuse the option.
		if stage["command"] == nil && stage["python"] == nil || stage["exchange"] == "sort" {
			batch["partitions"] = j.Partitions
		}
	}
	maps.Copy(batch, j.Cut)
	for _, t := range j.Tables {
		tables[t.Name] = t.pattern(j.reach(dir))
	}
	job["batch"] = batch
	job["tables"] = tables
	sink := map[string]any{}
	if j.Sink.Format != "" {
		sink["format"] = j.Sink.Format
	}
	if j.Sink.Folder {
		sink["files"] = map[string]any{"folder": filepath.Join(dir, "out"), "single": j.Sink.Single}
	}
	if len(sink) > 0 {
		job["sink"] = sink
	}
	return json.MarshalIndent(job, "", " ")
}

// write writes the input files. For Parquet and Arrow, the rows come from DuckDB's table of the job's data.
func (j *Job) write(o *oracle) error {
	for i, path := range j.paths(o.dir) {
		var err error
		var data []byte
		switch j.Dialect.Format {
		case "parquet", "arrow":
			err = o.writeTyped(j, i, path)
		default:
			if data, err = j.Dialect.pack(j.text(i)); err == nil {
				err = put(path, data)
			}
		}
		if err != nil {
			return err
		}
	}
	for _, t := range j.Tables {
		if err := o.writeTable(t); err != nil {
			return err
		}
	}
	return nil
}

// text returns the uncompressed content of text file i.
func (j *Job) text(i int) string {
	has := j.columns(i)
	rows := make([][]value, len(j.Data.Files[i].Rows))
	for n, row := range j.Data.Files[i].Rows {
		rows[n] = only(row, has)
	}
	return j.Dialect.text(only(j.Data.Columns, has), rows)
}

func (o *oracle) writeTyped(j *Job, i int, path string) error {
	var names []string
	for _, c := range only(j.Data.Columns, j.columns(i)) {
		names = append(names, duckdb.QuoteName(c.Name))
	}
	rows := fmt.Sprintf("SELECT %s FROM source WHERE filename = %s", strings.Join(names, ", "), duckdb.QuoteString(j.given(o.dir, i)))
	if err := put(path, nil); err != nil {
		return err
	}
	if j.Dialect.Format == "arrow" {
		return o.writeArrow(j.Dialect, rows, path)
	}
	return o.exec("COPY (%s) TO %s (FORMAT parquet, ROW_GROUP_SIZE %d)", rows, duckdb.QuoteString(path), j.Dialect.RowGroup)
}
