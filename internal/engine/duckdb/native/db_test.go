//go:build cgo

package native

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/duckdb"
)

func openUnrestrictedDB(t *testing.T) *DB {
	t.Helper()
	db, err := duckdb.OpenUnrestricted()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { db.Close() })
	return db.(*DB)
}

func openLocked(t *testing.T, o duckdb.Options) *DB {
	t.Helper()
	db, err := duckdb.Open(o)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { db.Close() })
	return db.(*DB)
}

func TestQuery_ReturnsRowsAsText(t *testing.T) {
	db := openUnrestrictedDB(t)
	rows, err := db.Rows(t.Context(), "SELECT ?, NULL, range FROM range(3000)", "a'b")
	if err != nil || len(rows) != 3000 || strings.Join(rows[2999], "|") != "a'b||2999" {
		t.Errorf("%d rows, %v", len(rows), err)
	}
}

func TestQuery_ClassifiesErrors(t *testing.T) {
	db := openLocked(t, duckdb.Options{Settings: duckdb.Settings{MemoryBytes: 20 << 20}})
	for query, want := range map[string]duckdb.ErrorKind{
		"SELECT\n  a FRM b":                                  duckdb.KindQuery,
		"SELECT nope":                                        duckdb.KindQuery,
		"SELECT CAST('x' AS INTEGER)":                        duckdb.KindData,
		"FROM read_csv('/etc/passwd')":                       duckdb.KindPermission,
		"SELECT CAST(s AS INTEGER) FROM (VALUES ('x')) v(s)": duckdb.KindData,
		"SELECT list(range) FROM range(100000000)":           duckdb.KindMemory,
	} {
		_, err := db.Rows(t.Context(), query)
		e, ok := errors.AsType[*duckdb.Error](err)
		if !ok {
			t.Fatalf("%s: %v", query, err)
		}
		if e.Kind != want {
			t.Errorf("%s: %v\nkind %d", query, err, e.Kind)
		}
	}
}

func TestQuery_CancelInterruptsRunningQuery(t *testing.T) {
	db := openLocked(t, duckdb.Options{Settings: duckdb.Settings{Threads: 2}})
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	result, err := db.Query(ctx, "SELECT range FROM range(100000000000)")
	if err != nil {
		t.Fatal(err)
	}
	n := 0
	for _, err := range result.Records() {
		if n++; n == 3 {
			cancel()
		}
		if err != nil && !errors.Is(err, context.Canceled) {
			t.Errorf("the query ended with %v", err)
		}
	}
	result.Close()
	if rows, err := db.Rows(t.Context(), "SELECT 1"); err != nil || len(rows) != 1 {
		t.Errorf("the next query: %v, %v", rows, err)
	}
}

func TestStream_PropagatesProducerError(t *testing.T) {
	db := openLocked(t, duckdb.Options{Settings: duckdb.Settings{Threads: 2}})
	broken := errors.New("broken")
	result, err := db.Query(t.Context(), "SELECT 1 AS n")
	if err != nil {
		t.Fatal(err)
	}
	var one arrow.RecordBatch
	for batch := range result.Records() {
		batch.Retain()
		one = batch
	}
	result.Close()
	defer one.Release()
	stream, err := duckdb.NewStream(t.Context(), func(yield func(arrow.RecordBatch, error) bool) {
		_ = yield(one, nil) && yield(nil, broken)
	})
	if err != nil {
		t.Fatal(err)
	}
	if err := db.AttachStream(stream); err != nil {
		t.Fatal(err)
	}
	if n, err := db.CountStreamScans("SELECT * FROM " + duckdb.StreamFunctionName + "() a, " + duckdb.StreamFunctionName + "() b"); n != 2 || err != nil {
		t.Errorf("a query that reads twice: %d, %v", n, err)
	}
	_, err = db.Rows(t.Context(), "SELECT sum(n) FROM "+duckdb.StreamFunctionName+"()")
	stream.Close()
	if err == nil || !errors.Is(stream.Err(), broken) {
		t.Errorf("a broken stream: %v, %v", err, stream.Err())
	}
}

// TestAllowedFolders_RefuseSymlinkToOutside checks that a link doesn't lead out of an allowed folder.
func TestAllowedFolders_RefuseSymlinkToOutside(t *testing.T) {
	folder, err := filepath.EvalSymlinks(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	table, secret := filepath.Join(folder, "t.csv"), filepath.Join(t.TempDir(), "secret.csv")
	for _, path := range []string{table, secret} {
		if err := os.WriteFile(path, []byte("a\n1\n"), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	db := openLocked(t, duckdb.Options{AllowedFolders: []string{folder}})
	if rows, err := db.Rows(t.Context(), "FROM "+duckdb.QuoteString(table)); err != nil || rows[0][0] != "1" {
		t.Errorf("a file: %v, %v", rows, err)
	}
	if err := errors.Join(os.Remove(table), os.Symlink(secret, table)); err != nil {
		t.Skip("no links here:", err)
	}
	if _, err := db.Rows(t.Context(), "FROM "+duckdb.QuoteString(table)); err == nil || !strings.Contains(err.Error(), "Permission Error") {
		t.Errorf("a link in its place: %v", err)
	}
}

func TestQuery_DoesNotStartAfterCancel(t *testing.T) {
	db, err := duckdb.OpenUnrestricted()
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	for _, query := range []string{"SELECT 1", "no SQL"} {
		if _, err := db.Rows(ctx, query); !errors.Is(err, context.Canceled) {
			t.Errorf("%s: %v", query, err)
		}
	}
}

func TestQueryCached_DrawsNewSample(t *testing.T) {
	db := openUnrestrictedDB(t)
	for _, clause := range []string{"USING SAMPLE 50", "tablesample 50% (bernoulli)"} {
		sums := map[string]bool{}
		for range 2 {
			result, err := db.QueryCached(t.Context(), "SELECT bit_xor(hash(range)) FROM range(1000) "+clause)
			if err != nil {
				t.Fatal(err)
			}
			for answer, err := range result.Records() {
				if err != nil {
					t.Fatal(err)
				}
				sums[answer.Column(0).ValueStr(0)] = true
			}
			result.Close()
		}
		if len(sums) != 2 {
			t.Errorf("%s drew the same rows twice", clause)
		}
	}
}
