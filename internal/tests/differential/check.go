package differential

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"regexp"
	"strings"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/duckdb"
)

// This file generates a job's steps and checks the job. DuckDB's table `input` always contains the expected output of
// the steps so far, so the calls must come in this order:
//
//  1. prepareInput loads the generated data into `input`, and writes it to files.
//  2. applyStep, once for each step, replaces `input` with that step's output.
//  3. runAndCompare runs the job over the files, and compares its result with `input`.

// JobFailure is a failure of the job under test, as opposed to an error in the test itself. Kind is a short label that
// groups similar failures, such as "order", and Details describes this one.
type JobFailure struct{ Kind, Details string }

func (f *JobFailure) Error() string { return f.Kind + ": " + f.Details }

func newJobFailure(kind, format string, args ...any) error {
	return &JobFailure{kind, truncateMiddle(fmt.Sprintf(format, args...))}
}

// errorSpecificsPattern matches the parts of a message that vary between jobs: quoted text, lists, paths and numbers.
var errorSpecificsPattern = regexp.MustCompile(`"[^"]*"|'[^']*'|\[.*|/\S+|[0-9]+`)

// errorSignature returns a key that is equal for errors that probably have the same cause.
func errorSignature(err error) string {
	first, _, _ := strings.Cut(err.Error(), "\n")
	text := []rune(errorSpecificsPattern.ReplaceAllString(first, "…"))
	return string(text[:min(70, len(text))])
}

func truncateMiddle(s string) string {
	const maxBytes = 1500
	if len(s) > maxBytes {
		return s[:maxBytes/2] + " … " + s[len(s)-maxBytes/2:]
	}
	return s
}

// runJobFunc runs a job file, and returns the result that the client receives.
type runJobFunc func(ctx context.Context, slots int, file []byte) (*clientResult, error)

// jobChecker compares jobs with DuckDB, one at a time.
type jobChecker struct {
	db              duckdb.DB
	runJob          runJobFunc
	readsFromBucket bool // see RandomJob.ReadsFromBucket
}

// prepareInput writes a job's input into a folder, and loads it into DuckDB.
func (c *jobChecker) prepareInput(ctx context.Context, job *RandomJob, dir string) (*duckDBOracle, error) {
	o := &duckDBOracle{c.db, ctx, dir}
	if err := os.RemoveAll(dir); err != nil {
		return nil, err
	}
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return nil, err
	}

	if err := o.loadInputTables(job); err != nil {
		return nil, fmt.Errorf("load: %w", err)
	}
	if err := job.writeInputFiles(o); err != nil {
		return nil, fmt.Errorf("write: %w", err)
	}
	return o, nil
}

// generateJob generates the job for a seed, including its random steps. Each step is chosen to be valid for the
// previous step's output.
func (c *jobChecker) generateJob(ctx context.Context, seed uint64, dir string) (*RandomJob, *duckDBOracle, error) {
	job, r := newJobWithoutSteps(seed)
	if c.readsFromBucket {
		job.ReadsFromBucket = true
		job.Dialect.UsesRelativePaths = false
	}

	o, err := c.prepareInput(ctx, job, dir)
	if err == nil {
		err = o.checkFilesAndSniffDialect(job)
	}
	if err != nil {
		return job, nil, err
	}

	// Occasionally, the job only copies its files through cat, which must preserve their bytes.
	if job.Dialect.isText() && job.Dialect.PreambleLines == 0 && !job.Dialect.UnionByName && job.BatchOptions == nil && r.IntN(10) == 0 {
		job.Steps = []Step{rawCopyStep()}
		return job, o, nil
	}

	input, err := o.inspectSource(job)
	steps := 1 + r.IntN(4)
	if job.UsesBindingGrammar {
		steps = 1
	}

	for range steps {
		if err != nil {
			return job, nil, err
		}
		input, err = o.addRandomStep(job, input, r)
	}
	if err == nil {
		job.Sink.Format = randomSinkFormat(r, job, input)
	}
	return job, o, err
}

// inspectSource describes the source as the first step sees it.
func (o *duckDBOracle) inspectSource(job *RandomJob) (stepInput, error) {
	lines := job.Dialect.Format == "lines"
	return o.inspectInputColumns(stepInput{isJobSource: true, isOrdered: true, hasOnlyLineColumn: lines, isRawText: lines})
}

// inspectInputColumns fills in columns and uniqueColumn by inspecting the DuckDB table `input`.
func (o *duckDBOracle) inspectInputColumns(input stepInput) (stepInput, error) {
	var err error
	input.columns, err = o.queryColumns("FROM input")
	if err != nil {
		return input, err
	}

	input.uniqueColumn = ""
	for _, c := range input.columns {
		if typeClass(c.sqlType) != "number" {
			continue
		}
		rows, err := o.db.Rows(o.ctx, fmt.Sprintf("SELECT (count(*) = count(DISTINCT %s))::VARCHAR FROM input", duckdb.QuoteName(c.name)))
		if err != nil {
			return input, err
		}
		if rows[0][0] == "true" {
			input.uniqueColumn = c.name
			break
		}
	}
	return input, nil
}

// addRandomStep adds a random step to a job, and describes the step's output. If DuckDB rejects the step for this
// input, it draws another.
func (o *duckDBOracle) addRandomStep(job *RandomJob, input stepInput, r *rand.Rand) (stepInput, error) {
	const maxAttempts = 50
	var err error
	for range maxAttempts {
		step := input.randomStep(r, job.Dialect)
		if job.UsesBindingGrammar {
			step = randomBindingStep(r, job.JoinTables)
		} else if len(job.JoinTables) > 0 && r.IntN(3) > 0 {
			step = input.randomJoinQuery(r, job.JoinTables)
		}
		if err = o.applyStep(step); err != nil {
			continue
		}

		job.Steps = append(job.Steps, step)
		return o.inspectInputColumns(input.outputOfStep(step))
	}
	return input, fmt.Errorf("no step: %w", err)
}

// outputOfStep describes the table that results from a step, as far as that is known without running the step.
func (in stepInput) outputOfStep(s Step) stepInput {
	next := stepInput{isRawText: s.OutputsLines, isOrdered: in.isOrdered && s.Order == PreservesOrder || s.Order == SortsRows}
	next.hasOnlyLineColumn = s.OutputsLines || in.hasOnlyLineColumn && strings.HasPrefix(s.EquivalentSQL, "CREATE TABLE next AS SELECT * ")
	return next
}

// applyStep runs a step's SQL equivalent, and replaces the table `input` with the result.
func (o *duckDBOracle) applyStep(s Step) error {
	if err := o.exec("DROP TABLE IF EXISTS next; %s", s.EquivalentSQL); err != nil {
		return err
	}

	// Reject duplicate column names. DuckDB renames a duplicate by appending _1.
	columns, err := o.queryColumns("FROM next")
	if err != nil {
		return err
	}
	seen := map[string]bool{}
	for _, c := range columns {
		if lower := sqlname.FoldCase(c.name); seen[lower] || strings.HasSuffix(lower, "_1") {
			return errors.New("two columns of one name")
		} else {
			seen[lower] = true
		}
	}

	// Reject a step that multiplies the rows, so that a chain of joins stays small.
	grown, err := o.db.Rows(o.ctx, "SELECT 1 FROM next HAVING count(*) > 5000 + 2 * (SELECT count(*) FROM input)")
	if err != nil || len(grown) > 0 {
		return cmp.Or(err, errors.New("too many records"))
	}
	return o.exec("DROP TABLE input; ALTER TABLE next RENAME TO input")
}

// rerunAndCompare runs and checks a job that was generated earlier.
func (c *jobChecker) rerunAndCompare(ctx context.Context, job *RandomJob, dir string) error {
	o, err := c.prepareInput(ctx, job, dir)
	if err != nil {
		return err
	}

	for _, step := range job.Steps {
		if err := o.applyStep(step); err != nil {
			return err
		}
	}

	if err = c.runAndCompare(job, o); err == nil {
		return nil
	}

	// If the files don't contain the generated data, the test is at fault rather than the job.
	return cmp.Or(o.checkFilesAndSniffDialect(job), err)
}

// runAndCompare runs the job, and compares its result with the expected result, which is in the DuckDB table `input`.
func (c *jobChecker) runAndCompare(job *RandomJob, o *duckDBOracle) error {
	want, err := o.queryColumns("FROM input")
	if err != nil {
		return err
	}

	file, err := job.marshalJobFile(o.jobDir)
	if err != nil {
		return err
	}
	if err := writeFile(filepath.Join(o.jobDir, "job.json"), file); err != nil {
		return err
	}
	if err := os.RemoveAll(filepath.Join(o.jobDir, "out")); err != nil {
		return err
	}

	out, err := c.runJob(o.ctx, job.Slots, file)
	if err != nil {
		return newJobFailure("error", "%v", err)
	}

	var files resultFiles
	if job.Sink.WritesToFolder {
		files, err = listResultFiles(filepath.Join(o.jobDir, "out"))
	} else {
		files, err = out.saveToFile(o.jobDir)
	}
	if err != nil {
		return newJobFailure("output", "%v", err)
	}
	return o.compareResult(job, files, want)
}

// hasDefinedOrder reports whether the result has only one correct order: either all steps preserve the order of the
// input, or the last step that doesn't is a sort.
func (j *RandomJob) hasDefinedOrder() bool {
	t := stepInput{isOrdered: true}
	for _, s := range j.Steps {
		t = t.outputOfStep(s)
	}
	return t.isOrdered
}

// randomSinkFormat picks a random output format that can represent the whole result.
func randomSinkFormat(r *rand.Rand, job *RandomJob, output stepInput) string {
	if output.isRawText {
		return ""
	}
	formats := []string{"json", "arrow"}
	last := job.Steps[len(job.Steps)-1]
	if last.Stages[0]["command"] == nil || job.Sink.WritesToFolder {
		// CSV is ruled out only when a program's output goes straight to the client. That output has no header, so
		// its columns would be unknown.
		formats = append(formats, "csv")
	}

	if job.Sink.WritesToFolder {
		formats = append(formats, "parquet", "")
	}
	if output.hasOnlyLineColumn {
		formats = append(formats, "lines")
	}
	return pickRandom(r, formats...)
}

// saveReproduction saves what a developer needs to run a job again. It also saves the expected result, which must still
// be in the table `input`.
func (c *jobChecker) saveReproduction(ctx context.Context, job *RandomJob, dir string) error {
	data, err := json.Marshal(job)
	if err != nil {
		return err
	}
	o := &duckDBOracle{c.db, ctx, dir}
	return errors.Join(writeFile(filepath.Join(dir, "combo.json"), data), o.exec("COPY input TO '%s'", filepath.Join(dir, "right.json")))
}

// loadSavedJob reads a job that saveReproduction has saved.
func loadSavedJob(dir string) (*RandomJob, error) {
	data, err := os.ReadFile(filepath.Join(dir, "combo.json"))
	if err != nil {
		return nil, err
	}
	var j RandomJob
	return &j, json.Unmarshal(data, &j)
}
