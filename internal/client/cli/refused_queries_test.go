package cli

import (
	"slices"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// A query is refused before any batch runs if it is invalid, or if it accesses anything other than its input.
func TestSQL_RejectsInvalidOrUnsafeQueryBeforeAnyBatch(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	for query, said := range map[string][]string{
		"SELEC * FROM input":                       {`syntax error at or near "SELEC"`, "LINE 1: SELEC * FROM input", "^"},
		"SELECT * FROM input WHERE":                {"syntax error", "LINE 1"},
		"SELECT nope FROM input":                   {`"nope" not found`, `"k"`, "LINE 1: SELECT nope FROM input", "               ^"},
		"SELECT k\nFROM input\nWHERE nope > 1":     {"LINE 3: WHERE nope > 1"},
		"SELECT nofunction(k) FROM input":          {"nofunction", "does not exist"},
		"SELECT sum(k) FROM input":                 {"sum(VARCHAR)"},
		"SELECT k, count(*) FROM input":            {`"k" must appear in the GROUP BY`},
		"SELECT * FROM other":                      {`no table "other"`},
		"SELECT 1":                                 {"reads no data", "FROM input"},
		"SELECT * FROM input, batch":               {"both input and batch"},
		"SELECT * FROM input WHERE k = $1":         {"parameter"},
		"SELECT 1 FROM input; SELECT 2 FROM input": {"2 statements"},
		"SELECT 1 FROM input; DROP TABLE input":    {"2 statements"},
		";":                                        {"the query is empty"},
		"ATTACH 'stolen'":                          {"is not supported"},
		"INSTALL httpfs":                           {"is not supported"},
		"LOAD httpfs":                              {"is not supported"},
		"PRAGMA database_list":                     {"is not supported"},
		"SET threads = 4":                          {"is not supported"},
		"CREATE TABLE x AS SELECT * FROM input":    {"is not supported"},
		"INSERT INTO input VALUES (1)":             {"is not supported"},
		"EXPORT DATABASE 'stolen'":                 {"is not supported"},
		"EXPLAIN (FORMAT json) FROM input":         {"is not supported"},
		"CALL pragma_version()":                    {"is not supported"},
		"CREATE MACRO m() AS getenv('HOME'); SELECT m() FROM input": {"function getenv is not allowed"},
		"SELECT * FROM input, secret.txt":                           {"there is no schema"},
		"SELECT (FROM read_text('secret')) FROM input":              {"function read_text is not supported"},
		"SELECT * FROM input, glob('*')":                            {"function glob is not supported"},
		"SELECT * FROM input, query('SELECT 1')":                    {"function query is not supported"},
		"SELECT * FROM input, duckdb_settings()":                    {"function duckdb_settings is not supported"},
		"SELECT * FROM information_schema.tables, input":            {"there is no schema"},
		"SELECT getenv('HOME') FROM input":                          {"function getenv is not allowed"},
		"WITH x AS (FROM read_blob('secret')) FROM x, input":        {"function read_blob is not supported"},
	} {
		t.Run(query, func(t *testing.T) {
			w := newInProcessWorkspace(t, map[string]string{"a.csv": "k,v\nx,1\n", "secret": "secret\n", "secret.csv": "s\nsecret\n"})
			got := w.run("", "run", "--sql", query, "--json", "--output", "out", "a.csv")
			w.want(got, 1, got.stdout, said...)
			summary := &pb.Summary{}
			w.decodeProtoJSON(got.stdout, summary)
			if s := summary.GetJob(); s.GetStats().GetBatchesDone() != 0 || s.GetStats().GetRetries() != 0 || s.GetState() != pb.JobState_JOB_STATE_FAILED {
				t.Errorf("%+v", s)
			}
			left := slices.DeleteFunc(w.listFolder("."), func(name string) bool { return name == "state" })
			if strings.Join(left, " ") != "a.csv secret secret.csv" {
				t.Errorf("in the folder: %s", left)
			}
		})
	}
}
