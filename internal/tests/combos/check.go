package combos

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

// Fault describes what is wrong with a job's answer. Kind is a few words that group similar faults. More has the
// details for people to read.
type Fault struct{ Kind, More string }

func (f *Fault) Error() string { return f.Kind + ": " + f.More }

func fault(kind, format string, args ...any) error {
	return &Fault{kind, clip(fmt.Sprintf(format, args...))}
}

var particulars = regexp.MustCompile(`"[^"]*"|'[^']*'|\[.*|/\S+|[0-9]+`)

// alike returns a key that is equal for errors that probably have the same cause.
func alike(err error) string {
	first, _, _ := strings.Cut(err.Error(), "\n")
	text := []rune(particulars.ReplaceAllString(first, "…"))
	return string(text[:min(70, len(text))])
}

func clip(s string) string {
	const most = 1500
	if len(s) > most {
		return s[:most/2] + " … " + s[len(s)-most/2:]
	}
	return s
}

// runner runs a job file, and returns the result that the client receives.
type runner func(ctx context.Context, slots int, file []byte) (*output, error)

// checker compares jobs with DuckDB, one at a time.
type checker struct {
	db     *duckdb.DB
	run    runner
	remote bool // see Job.Remote
}

// begin writes a job's input into a folder, and loads it into DuckDB.
func (c *checker) begin(ctx context.Context, job *Job, dir string) (*oracle, error) {
	o := &oracle{c.db, ctx, dir}
	if err := os.RemoveAll(dir); err != nil {
		return nil, err
	}
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return nil, err
	}
	if err := o.load(job); err != nil {
		return nil, fmt.Errorf("load: %w", err)
	}
	if err := job.write(o); err != nil {
		return nil, fmt.Errorf("write: %w", err)
	}
	return o, nil
}

// fresh generates the job for a seed, including its random steps. Each step is chosen to be valid for the previous
// step's output.
func (c *checker) fresh(ctx context.Context, seed uint64, dir string) (*Job, *oracle, error) {
	job, r := newJob(seed)
	if c.remote {
		job.Remote = true
		job.Dialect.Relative = false
	}
	o, err := c.begin(ctx, job, dir)
	if err == nil {
		err = o.reads(job)
	}
	if err != nil {
		return job, nil, err
	}
	if job.Dialect.isText() && job.Dialect.Skip == 0 && !job.Dialect.United && job.Cut == nil && r.IntN(10) == 0 {
		job.Steps = []Step{asBytes()}
		return job, o, nil
	}
	t, err := o.table(job)
	steps := 1 + r.IntN(4)
	if job.Binding {
		steps = 1
	}
	for range steps {
		if err != nil {
			return job, nil, err
		}
		t, err = o.grow(job, t, r)
	}
	if err == nil {
		job.Sink.Format = sinkFormat(r, job, t)
	}
	return job, o, err
}

// table describes the source as the first step sees it.
func (o *oracle) table(job *Job) (table, error) {
	lines := job.Dialect.Format == "lines"
	return o.look(table{source: true, ordered: true, lines: lines, text: lines})
}

// look sets t.columns and t.unique by inspecting the DuckDB table `input`.
func (o *oracle) look(t table) (table, error) {
	var err error
	t.columns, err = o.describe("FROM input")
	if err != nil {
		return t, err
	}
	t.unique = ""
	for _, c := range t.columns {
		if class(c.typ) != "number" {
			continue
		}
		rows, err := o.db.Rows(o.ctx, fmt.Sprintf("SELECT (count(*) = count(DISTINCT %s))::VARCHAR FROM input", duckdb.QuoteName(c.name)))
		if err != nil {
			return t, err
		}
		if rows[0][0] == "true" {
			t.unique = c.name
			break
		}
	}
	return t, nil
}

// grow adds a random step to a job. If DuckDB rejects the step for this table, grow draws another.
func (o *oracle) grow(job *Job, t table, r *rand.Rand) (table, error) {
	const patience = 50
	var err error
	for range patience {
		step := t.step(r, job.Dialect)
		if job.Binding {
			step = binding(r, job.Tables)
		} else if len(job.Tables) > 0 && r.IntN(3) > 0 {
			step = t.join(r, job.Tables)
		}
		if err = o.apply(step); err != nil {
			continue
		}
		job.Steps = append(job.Steps, step)
		return o.look(t.after(step))
	}
	return t, fmt.Errorf("no step: %w", err)
}

// after describes the table that results from a step, as far as that is known without running the step.
func (t table) after(s Step) table {
	next := table{text: s.Text, ordered: t.ordered && s.Order == Keeps || s.Order == Sets}
	next.lines = s.Text || t.lines && strings.HasPrefix(s.Means, "CREATE TABLE next AS SELECT * ")
	return next
}

// apply runs a step's SQL equivalent, and replaces the table `input` with the result.
func (o *oracle) apply(s Step) error {
	if err := o.exec("DROP TABLE IF EXISTS next; %s", s.Means); err != nil {
		return err
	}
	columns, err := o.describe("FROM next")
	if err != nil {
		return err
	}
	seen := map[string]bool{}
	for _, c := range columns {
		if lower := sqlname.Fold(c.name); seen[lower] || strings.HasSuffix(lower, "_1") {
			return errors.New("two columns of one name")
		} else {
			seen[lower] = true
		}
	}
	grown, err := o.db.Rows(o.ctx, "SELECT 1 FROM next HAVING count(*) > 5000 + 2 * (SELECT count(*) FROM input)")
	if err != nil || len(grown) > 0 {
		return cmp.Or(err, errors.New("too many records"))
	}
	return o.exec("DROP TABLE input; ALTER TABLE next RENAME TO input")
}

// again runs and checks a job that was generated earlier.
func (c *checker) again(ctx context.Context, job *Job, dir string) error {
	o, err := c.begin(ctx, job, dir)
	if err != nil {
		return err
	}
	for _, step := range job.Steps {
		if err := o.apply(step); err != nil {
			return err
		}
	}
	if err = c.judge(job, o); err == nil {
		return nil
	}
	return cmp.Or(o.reads(job), err)
}

// judge runs the job, and compares its answer with the expected answer, which is in the DuckDB table `input`.
func (c *checker) judge(job *Job, o *oracle) error {
	want, err := o.describe("FROM input")
	if err != nil {
		return err
	}
	file, err := job.file(o.dir)
	if err != nil {
		return err
	}
	if err := put(filepath.Join(o.dir, "job.json"), file); err != nil {
		return err
	}
	if err := os.RemoveAll(filepath.Join(o.dir, "out")); err != nil {
		return err
	}
	out, err := c.run(o.ctx, job.Slots, file)
	if err != nil {
		return fault("error", "%v", err)
	}
	var p parts
	if job.Sink.Folder {
		p, err = found(filepath.Join(o.dir, "out"))
	} else {
		p, err = out.save(o.dir)
	}
	if err != nil {
		return fault("output", "%v", err)
	}
	return o.compare(job, p, want)
}

func (j *Job) ordered() bool {
	t := table{ordered: true}
	for _, s := range j.Steps {
		t = t.after(s)
	}
	return t.ordered
}

// sinkFormat picks a random output format that can represent the whole answer.
func sinkFormat(r *rand.Rand, job *Job, t table) string {
	if t.text {
		return ""
	}
	formats := []string{"json", "arrow"}
	last := job.Steps[len(job.Steps)-1]
	if last.Stages[0]["command"] == nil || job.Sink.Folder {
		// CSV is ruled out only when a program's output goes straight to the client. That output has no header, so
		// its columns would be unknown.
		formats = append(formats, "csv")
	}
	if job.Sink.Folder {
		formats = append(formats, "parquet", "")
	}
	if t.lines {
		formats = append(formats, "lines")
	}
	return pick(r, formats...)
}

// keep saves what a developer needs to run a job again. It also saves the expected answer, which must still be in
// the table `input`.
func (c *checker) keep(ctx context.Context, job *Job, dir string) error {
	data, err := json.Marshal(job)
	if err != nil {
		return err
	}
	o := &oracle{c.db, ctx, dir}
	return errors.Join(put(filepath.Join(dir, "combo.json"), data), o.exec("COPY input TO '%s'", filepath.Join(dir, "right.json")))
}

// load reads a job that keep has saved.
func load(dir string) (*Job, error) {
	data, err := os.ReadFile(filepath.Join(dir, "combo.json"))
	if err != nil {
		return nil, err
	}
	var j Job
	return &j, json.Unmarshal(data, &j)
}
