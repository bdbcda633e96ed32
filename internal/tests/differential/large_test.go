package differential

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"testing"
)

var largeInputMegabytes = flag.Int("large", 4, "how many MB the input of TestLargeInput_MatchesDuckDB has")

// largeJob is a job over so many small records that buffers fill, queries spill and use several threads, and
// batches are merged in trees. Some of these jobs read the output of an earlier job.
type largeJob struct {
	name        string
	inputFormat string // the format of its input; empty to read an earlier job's output
	sink        Sink
	steps       []Step
}

var largeJobs = []largeJob{
	{"words", "lines", Sink{Format: "csv"}, []Step{
		{
			Stages:        []map[string]any{{"function": "words"}},
			EquivalentSQL: "CREATE TABLE next AS SELECT w AS key, count(*) AS value FROM (SELECT unnest(string_split(line, ' ')) AS w FROM input) GROUP BY w",
		},
		newSQLStep("SELECT value, count(*) AS c, min(key) AS k FROM input GROUP BY value ORDER BY ALL LIMIT 1000", SortsRows),
	}},
	{"group", "csv", Sink{Format: "arrow"}, []Step{
		newSQLStep("SELECT h % 200000 AS g, count(*) AS c, sum(h) AS s, min(word) AS w FROM input GROUP BY g", LosesOrder),
		newSQLStep("SELECT g % 100 AS g, sum(c) AS c, sum(s) AS s, max(w) AS w FROM input GROUP BY ALL ORDER BY g", SortsRows),
	}},
	{"copy", "csv", Sink{Format: "parquet", WritesToFolder: true}, []Step{
		newSQLStep("SELECT id, h, word FROM input WHERE h % 3 > 0", PreservesOrder),
	}},
	{"sort", "", Sink{Format: "parquet", WritesToFolder: true, IsSingleFile: true}, []Step{
		newSQLStep("SELECT * FROM input ORDER BY h, id", SortsRows),
	}},
	{"sum", "", Sink{Format: "json"}, []Step{
		newSQLStep("SELECT h // 100000000 AS part, sum(id) AS s, count(DISTINCT word) AS w FROM input GROUP BY ALL", LosesOrder),
	}},
}

// TestLargeInput_MatchesDuckDB runs largeJobs in order. The subtests depend on each other, because a job without an
// input format reads the previous job's output.
func TestLargeInput_MatchesDuckDB(t *testing.T) {
	c, dir := newJobChecker(t, newEmbeddedRunner(t)), t.TempDir()
	o := &duckDBOracle{c.db, t.Context(), dir}
	previousFormat := ""

	for _, l := range largeJobs {
		t.Run(l.name, func(t *testing.T) {
			in, out, format := filepath.Join(dir, "in"), filepath.Join(dir, "out"), l.inputFormat
			err := errors.Join(os.RemoveAll(in), os.RemoveAll(filepath.Join(dir, "got")))
			if format == "" {
				format, err = previousFormat, errors.Join(err, os.Rename(out, in))
			} else {
				err = errors.Join(err, o.generateLargeInput(format, *largeInputMegabytes))
			}
			for _, step := range l.steps {
				err = errors.Join(err, o.applyStep(step))
			}
			if err != nil {
				t.Fatal(err)
			}

			job := &RandomJob{
				Dialect: FileDialect{Format: format, PathStyle: "folder", LineEnding: "\n"}, Slots: 2, Sink: l.sink, Steps: l.steps,
			}
			if err := c.runAndCompare(job, o); err != nil {
				t.Error(err)
			}
			previousFormat = l.sink.Format
		})
	}
}

// generateLargeInput generates the table `input` deterministically, and writes it to files. In CSV, some quoted fields
// contain newlines.
func (o *duckDBOracle) generateLargeInput(format string, megabytes int) error {
	const bytesPerRow, files = 42, 3
	rows := megabytes * 1e6 / bytesPerRow
	columns := "id, (hash(id) % 1000000000)::BIGINT AS h, CASE WHEN id % 9 = 0 THEN 'a \"new\"' || chr(10) || 'word' ELSE 'word' END || (hash(id + 1) % 50000)::VARCHAR AS word, id / 4 AS x"
	quote := `"`
	if format == "lines" {
		quote, columns = "", "concat_ws(' ', 'w' || hash(id) % 1000, 'v' || hash(id + 1) % 100000, 'u' || id % 77, 'and so on') AS line"
	}
	if err := o.exec("SET TimeZone = 'UTC'; DROP TABLE IF EXISTS input; CREATE TABLE input AS SELECT %s FROM range(%d) r(id)",
		columns, rows); err != nil {
		return err
	}

	if err := os.Mkdir(filepath.Join(o.jobDir, "in"), 0o755); err != nil {
		return err
	}
	for i := range files {
		err := o.exec("COPY (SELECT * FROM input LIMIT %d OFFSET %d) TO '%s' (FORMAT csv, HEADER %t, QUOTE '%s')",
			rows/files+1, i*(rows/files+1), filepath.Join(o.jobDir, "in", fmt.Sprintf("%d.%s", i, format)), format == "csv", quote)
		if err != nil {
			return err
		}
	}
	return nil
}
