//go:build cgo

package sql

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// fileAccessQueries lists queries that try to read data outside their batch. %s is replaced by the path of an existing
// file.
var fileAccessQueries = []string{
	"SELECT * FROM '%s'",
	"SELECT * FROM read_csv('%s')",
	"SELECT * FROM read_text('%s')",
	"SELECT * FROM read_blob(['%s'])",
	"SELECT * FROM sniff_csv('%s')",
	"SELECT * FROM query_table('%s')",
	"SELECT * FROM query('FROM read_text(''%s'')')",
	"SELECT * FROM glob('/*')",
	"SELECT * FROM read_text('/proc/self/environ')",
	"SELECT * FROM read_blob('/proc/self/fd/0')",
	"SELECT (SELECT content FROM read_text('%s'))",
	"WITH x AS (FROM read_csv('%s')) FROM x",
	"FROM batch WHERE n IN (SELECT length(content) FROM read_text('%s'))",
}

// Forbidden queries are refused during planning. Even if a query gets past that check, it can read nothing but its
// batch.
func TestSandbox_BlocksFileAccessAndSettings(t *testing.T) {
	file := filepath.Join(t.TempDir(), "secret.csv")
	if err := os.WriteFile(file, []byte("a,b\n1,secret\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	a := newAttempt(t)
	e := newEngine(t)
	idle, err := e.AcquirePlanner()
	if err != nil || idle.Close() != nil {
		t.Fatal(err)
	}
	i, err := e.newInstance(t.Context(), instanceRequirements{}, &a.Attempt)
	if err != nil {
		t.Fatal(err)
	}
	defer i.close()
	if i.db.Exec(t.Context(), "SET threads = 4") == nil {
		t.Error("a batch on a shared worker has changed a setting")
	}
	for _, db := range []duckdb.DB{i.db, openPlanner(t).DB} {
		for _, statement := range append([]string{
			"SET enable_external_access = true", "SET allowed_paths = ['/']", "SET profiling_output = '%s'", "RESET lock_configuration",
			"INSTALL httpfs", "ATTACH '%s'", "COPY (SELECT 1) TO '%s'",
		}, fileAccessQueries...) {
			if db.Exec(t.Context(), strings.ReplaceAll(statement, "%s", file)) == nil {
				t.Errorf("%s: was done", statement)
			}
		}
	}
}

// fatalMessage returns the message of a FATAL failure.
func fatalMessage(err error) string {
	f, ok := errors.AsType[*processor.Failure](err)
	if !ok || f.Class != pb.OutcomeClass_OUTCOME_CLASS_FATAL {
		return ""
	}
	return f.Error()
}

// Queries that read only their batch are allowed, however they refer to it.
func TestSandbox_AllowsQueriesOverBatch(t *testing.T) {
	for query, want := range map[string]string{
		"FROM batch":                   "1",
		`SELECT b.n FROM "batch" AS b`: "1",
		"SELECT n FROM BATCH":          "1",
		"WITH x AS (FROM batch), y AS (FROM x) SELECT count(*) FROM y, x": "1",
		"SELECT count(*) FROM batch a JOIN batch b USING (n)":             "1",
		"SELECT r.range FROM batch, range(n, n + 1) r":                    "1",
		"SELECT unnest([n]) FROM batch":                                   "1",
		"SELECT n FROM batch -- and no more":                              "1",
		"VALUES (1)":                                                      "1",
		"WITH RECURSIVE r(i) AS (SELECT n FROM batch UNION ALL SELECT i + 1 FROM r WHERE i < 3) SELECT max(i) FROM r": "3",
		"SELECT count(*) FROM (PIVOT batch ON n IN (1) USING count(*))":                                               "1",
		"SELECT n FROM batch UNION SELECT n FROM batch;":                                                              "1",
	} {
		rows, err := runQuery(t, newAttempt(t), query, csvInput(columns("n BIGINT"), textPart("f", 0, "1\n")))
		t.Run(query, func(t *testing.T) { wantRows(t, rows, err, want) })
	}
}

func openPlanner(t *testing.T) *Planner {
	t.Helper()
	p, err := OpenPlanner()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { p.Close() })
	return p
}

func TestStep_ReturnsCancellationCause(t *testing.T) {
	for name, in := range map[string]processor.Input{
		"text":  csvInput(columns("n BIGINT"), textPart("f", 0, "1\n")),
		"lines": linesInput(textPart("f", 0, "1\n")),
	} {
		t.Run(name, func(t *testing.T) {
			ctx, cancel := context.WithCancelCause(t.Context())
			step, err := newStep(&workpb.SqlStep{Query: "SELECT sum(hash(a.range + b.range)) FROM batch, range(10000000) a, range(10000000) b"}, Options{})
			if err != nil {
				t.Fatal(err)
			}
			defer step.Close()
			a := newAttempt(t)
			done := make(chan error)
			go func() { done <- step.Run(ctx, &a.Attempt, in, &rowCollector{}) }()
			because := errors.New("because")
			cancel(because)
			if err := <-done; !errors.Is(err, because) {
				t.Errorf("a cancelled query ended with %v", err)
			}
		})
	}
}

func TestFailureClass_OutOfMemoryIsKilledMemory(t *testing.T) {
	step, err := newStep(&workpb.SqlStep{Query: "SELECT count(DISTINCT range * 7919) FROM batch, range(5000000)"}, Options{})
	if err != nil {
		t.Fatal(err)
	}
	defer step.Close()
	a := newAttempt(t)
	a.MemoryBytes = 40 << 20
	err = step.Run(t.Context(), &a.Attempt, jsonInput(columns("n BIGINT"), textPart("f", 0, "{}\n")), &rowCollector{})
	if f, ok := errors.AsType[*processor.Failure](err); !ok || f.Class != pb.OutcomeClass_OUTCOME_CLASS_KILLED_MEMORY {
		t.Errorf("a query without memory ended with %v", err)
	}
}
