package differential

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

// RandomJob is a random job. It holds everything that was generated from its seed, so that it can be shrunk, saved, and
// run again.
type RandomJob struct {
	Seed         uint64
	TimeZone     string
	Data         InputData
	Dialect      FileDialect
	Steps        []Step
	BatchOptions map[string]int
	Slots        int
	Sink         Sink

	JoinTables        []JoinTable
	ShufflePartitions int // 0 leaves the choice to the planner
	// UsesBindingGrammar means that the job's only step is a query of bindingGrammar.
	UsesBindingGrammar bool
	// ReadsFromBucket means that the job reads its files through the test's S3 server. See diskBackedBucketURL.
	ReadsFromBucket bool
}

// Step is one transformation of all records: some stages of the job, and their equivalent in SQL.
type Step struct {
	Stages []map[string]any
	// EquivalentSQL is the SQL that has the same effect as the step. It creates the table `next` from the tables
	// `input` and `source`.
	EquivalentSQL string
	Order         OrderEffect
	// OutputsLines means that the output is lines instead of records.
	OutputsLines bool
	// CopiesInputBytes means that the output is exactly the concatenated bytes of the input files.
	CopiesInputBytes bool
}

// OrderEffect is what a step does to the order of records.
type OrderEffect int

const (
	// PreservesOrder means that the step preserves the order.
	PreservesOrder OrderEffect = iota
	// LosesOrder means that the records may come out in any order.
	LosesOrder
	// SortsRows means that the step sorts the records, whatever their earlier order.
	SortsRows
)

// Sink is where the result goes.
type Sink struct {
	Format         string // empty for the format that the last stage produces
	WritesToFolder bool
	IsSingleFile   bool
}

var timeZones = []string{"UTC", "UTC", "Europe/Vienna", "America/New_York", "Asia/Kolkata"}

// newJobWithoutSteps generates a job without steps. The steps are added later, because the possible steps depend on the
// columns.
func newJobWithoutSteps(seed uint64) (*RandomJob, *rand.Rand) {
	r := rand.New(rand.NewPCG(seed, 0))

	// Every third seed tests DuckDB's binding rules over a simple input.
	if seed%3 == 0 {
		return newBindingJob(seed, r), r
	}

	j := &RandomJob{
		Seed: seed, Dialect: randomDialect(r), Slots: 1 + r.IntN(maxSlots),
		TimeZone: pickRandom(r, timeZones...),
	}

	files := pickRandom(r, 1, 1, 2, 3, 10, 1+r.IntN(40))
	maxRowsPerFile := pickRandom(r, 30, 30, 30, 1000)
	if r.IntN(40) == 0 {
		files = 300
		maxRowsPerFile = 10
	}
	if j.Dialect.Format == "json" {
		// Limit the number of JSON files, so that every file affects the detected order of columns.
		files = min(files, 64)
	}

	j.Data = randomInputData(r, j.Dialect.Format, files, maxRowsPerFile)
	if j.Dialect.DateLayout != isoDateLayout {
		j.Data.disambiguateDates()
	}
	if len(j.Data.Columns) == 1 {
		// Write null fields explicitly, because DuckDB would detect {} and {"a":1} as maps.
		j.Dialect.OmitsNullFields = false
	}

	j.BatchOptions = randomBatchOptions(r, j.Data.recordCount())
	j.Sink = Sink{WritesToFolder: r.IntN(3) == 0, IsSingleFile: r.IntN(2) == 0}
	j.ShufflePartitions = pickRandom(r, 0, 0, 0, 0, 1, 2, 3, 7)
	if r.IntN(3) == 0 && j.Data.recordCount() <= maxJoinedRecords {
		j.JoinTables = randomJoinTables(r)
		j.ShufflePartitions = pickRandom(r, 0, 1, 2, 3, 3, 7)
	}
	return j, r
}

// randomBatchOptions returns the job file's batch size, in one of its four units, or nil for automatic sizing.
func randomBatchOptions(r *rand.Rand, records int) map[string]int {
	switch r.IntN(8) {
	case 0:
		return map[string]int{"batches": pickRandom(r, 1, 2, 7, 40)}
	case 1:
		return map[string]int{"records": max(1, records/pickRandom(r, 1, 5, 40))}
	case 2:
		return map[string]int{"bytes": max(1000, records*pickRandom(r, 1, 10))}
	case 3:
		return map[string]int{"files": pickRandom(r, 2, 50)}
	}
	return nil
}

// relativeInputPath returns the path of file i, relative to the job's folder.
func (j *RandomJob) relativeInputPath(i int) string {
	return filepath.Join("in", j.Data.Files[i].PartitionPath, fmt.Sprintf("f%03d%s", i, j.Dialect.extension()))
}

// inputPathInSpec returns the path of file i as the job spells it.
func (j *RandomJob) inputPathInSpec(dir string, i int) string {
	return location.Join(j.inputPathPrefix(dir), j.relativeInputPath(i))
}

// diskBackedBucketURL is an S3 bucket that the tests serve from the local disk. Its keys are the paths of temporary
// files.
const diskBackedBucketURL = "s3://disk"

// folderLocation returns the path or bucket URL by which the job refers to a local folder.
func (j *RandomJob) folderLocation(dir string) string {
	if j.ReadsFromBucket {
		return diskBackedBucketURL + dir
	}
	return dir
}

// inputPathPrefix returns the prefix of the paths in the job.
func (j *RandomJob) inputPathPrefix(dir string) string {
	if j.Dialect.UsesRelativePaths {
		return ""
	}
	return j.folderLocation(dir)
}

// sourcePatterns returns the paths, or the pattern, that the job names.
func (j *RandomJob) sourcePatterns(dir string) []string {
	switch j.Dialect.PathStyle {
	case "folder":
		return []string{location.Join(j.inputPathPrefix(dir), "in")}
	case "glob":
		return []string{location.Join(j.inputPathPrefix(dir), "in", "**", "*"+j.Dialect.extension())}
	}
	return j.inputPaths(j.inputPathPrefix(dir))
}

// columnIndexesInFile returns the indexes of the columns that a file contains.
func (j *RandomJob) columnIndexesInFile(file int) []int {
	if j.Dialect.UnionByName {
		return j.Data.nonNullColumns(file)
	}
	all := make([]int, len(j.Data.Columns))
	for i := range all {
		all[i] = i
	}
	return all
}

// unifiedColumnOrder returns the indexes of the columns in the order in which they first appear in the files. An empty
// file without a header contributes none.
func (j *RandomJob) unifiedColumnOrder() []int {
	var order []int
	for file, f := range j.Data.Files {
		for _, c := range j.columnIndexesInFile(file) {
			if !slices.Contains(order, c) && !(j.Dialect.OmitsHeaderIfEmpty && len(f.Rows) == 0) {
				order = append(order, c)
			}
		}
	}
	return order
}

func (j *RandomJob) inputPaths(dir string) []string {
	all := make([]string, len(j.Data.Files))
	for i := range all {
		all[i] = location.Join(dir, j.relativeInputPath(i))
	}
	return all
}

// marshalJobFile returns the job file, as JSON.
func (j *RandomJob) marshalJobFile(dir string) ([]byte, error) {
	source := j.Dialect.sourceOptions()
	source["files"] = j.sourcePatterns(dir)
	if j.Dialect.UsesRelativePaths {
		source["folder"] = dir
	}
	if j.Data.HasHugeRecord {
		source["max_record_bytes"] = hugeRecordLimitBytes
	}

	job := map[string]any{"source": source, "time_zone": j.TimeZone, "retries": 0}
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
			batch["partitions"] = j.ShufflePartitions
		}
	}
	maps.Copy(batch, j.BatchOptions)
	for _, t := range j.JoinTables {
		tables[t.Name] = t.filePattern(j.folderLocation(dir))
	}
	job["batch"] = batch
	job["tables"] = tables

	sink := map[string]any{}
	if j.Sink.Format != "" {
		sink["format"] = j.Sink.Format
	}
	if j.Sink.WritesToFolder {
		sink["files"] = map[string]any{"folder": filepath.Join(dir, "out"), "single": j.Sink.IsSingleFile}
	}
	if len(sink) > 0 {
		job["sink"] = sink
	}

	return json.MarshalIndent(job, "", " ")
}

// writeInputFiles writes the input files. For Parquet and Arrow, the rows come from DuckDB's table of the job's data.
func (j *RandomJob) writeInputFiles(o *duckDBOracle) error {
	for i, path := range j.inputPaths(o.jobDir) {
		var err error
		var data []byte
		switch j.Dialect.Format {
		case "parquet", "arrow":
			err = o.writeColumnarFile(j, i, path)
		default:
			if data, err = j.Dialect.compress(j.inputFileText(i)); err == nil {
				err = writeFile(path, data)
			}
		}
		if err != nil {
			return err
		}
	}

	for _, t := range j.JoinTables {
		if err := o.writeJoinTable(t); err != nil {
			return err
		}
	}
	return nil
}

// inputFileText returns the uncompressed content of text file i.
func (j *RandomJob) inputFileText(i int) string {
	columns := j.columnIndexesInFile(i)
	rows := make([][]nullableText, len(j.Data.Files[i].Rows))
	for n, row := range j.Data.Files[i].Rows {
		rows[n] = selectColumns(row, columns)
	}
	return j.Dialect.formatFile(selectColumns(j.Data.Columns, columns), rows)
}

// writeColumnarFile writes input file i as Parquet or Arrow.
func (o *duckDBOracle) writeColumnarFile(j *RandomJob, i int, path string) error {
	var names []string
	for _, c := range selectColumns(j.Data.Columns, j.columnIndexesInFile(i)) {
		names = append(names, duckdb.QuoteName(c.Name))
	}
	rows := fmt.Sprintf("SELECT %s FROM source WHERE filename = %s", strings.Join(names, ", "),
		duckdb.QuoteString(j.inputPathInSpec(o.jobDir, i)))

	// Create the file first, because that also creates its folders.
	if err := writeFile(path, nil); err != nil {
		return err
	}
	if j.Dialect.Format == "arrow" {
		return o.writeArrow(j.Dialect, rows, path)
	}
	return o.exec("COPY (%s) TO %s (FORMAT parquet, ROW_GROUP_SIZE %d)", rows, duckdb.QuoteString(path), j.Dialect.RowGroupRows)
}
