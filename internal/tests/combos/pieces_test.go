package combos

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/embedded"
	"github.com/millrace/millrace/internal/storage/store"
	outputs "github.com/millrace/millrace/internal/storage/store/output"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

// countingStore counts the bytes that the first job reads in byte ranges. Only exchanges make such reads.
type countingStore struct {
	store.Store
	bytes atomic.Int64
}

func (s *countingStore) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	if strings.HasPrefix(name, outputs.JobPrefix(1)) {
		s.bytes.Add(max(length, 0))
	}
	return s.Store.Read(ctx, name, offset, length)
}

// exchangeTrial runs queries over one input, and compares their answers with DuckDB's.
type exchangeTrial struct {
	*testing.T
	*oracle
}

func newExchangeTrial(t *testing.T, megabytes int) exchangeTrial {
	longtest.Skip(t)
	o := &oracle{newChecker(t, nil).db, t.Context(), t.TempDir()}
	if err := o.makeLarge("csv", megabytes); err != nil {
		t.Fatal(err)
	}
	return exchangeTrial{t, o}
}

// check runs a query with the given batch options. It returns the number of the job's merges, and the number of
// bytes that its exchanges have read.
func (t exchangeTrial) check(query, batch string, slots int) (merges, read int64) {
	counted := &countingStore{Store: store.NewMemory()}
	cluster, err := embedded.Start(embedded.Config{
		Slots: slots, MemoryBytes: int64(slots) * slotMemory, Folder: t.TempDir(), Store: counted, Logged: true, Resumable: true,
		Logger: slog.New(slog.DiscardHandler),
	})
	must.OK(t, err)
	defer cluster.Close()
	must.OK(t, cluster.Wait(t.Context()))
	file := fmt.Appendf(nil, `{"tables": {"t": %q}, "stages": [{"sql": %q}], "sink": {"format": "json"}, "batch": {%s}, "speculate": false}`,
		filepath.Join(t.dir, "in", "*.csv"), query, batch)
	out, err := run(t.Context(), cluster.Client, file, func(job *pb.Job) { merges = job.GetStats().GetMerges() })
	must.OK(t, err)
	answer := filepath.Join(t.dir, "want.json")
	must.OK(t, t.exec("COPY (WITH t AS (FROM input) %s) TO '%s'", query, answer))
	want, err := os.ReadFile(answer)
	must.OK(t, err)
	if got := out.data; !bytes.Equal(got, want) {
		t.Errorf("got %.1000s, want %.1000s", got, want)
	}
	return merges, counted.bytes.Load()
}

func TestMoreSlotsReadLittleMore(t *testing.T) {
	const query = `SELECT bit_xor(hash(id, x, word, n))::VARCHAR AS sum FROM (SELECT *, row_number() OVER (PARTITION BY h ORDER BY id) AS n FROM t)`
	if !longtest.Full() {
		t.Skip("SKIPPED: a million rows run in make long")
	}
	trial := newExchangeTrial(t, 42)
	_, few := trial.check(query, "", 2)
	_, many := trial.check(query, "", 64)
	t.Logf("the exchange reads %d bytes on 2 slots, and %d on 64", few, many)
	if few == 0 || many > 2*few {
		t.Error("want at most twice as many")
	}
}

func TestMergesKeepAllTypes(t *testing.T) {
	columns := "id, h % 999 AS k"
	for i, value := range []string{
		"h % 2 = 0", "(h % 100)::TINYINT", "h::HUGEINT << 70", "x::DECIMAL(9, 2)", "word", "encode(word)", "to_seconds(h)", "md5(word)::UUID",
		"make_timestamp(h)", "h::BIT", "range(h % 3)", "[[word, NULL], NULL, []]", "{'a': [id], 'b': nullif(h % 2, 0)}", "MAP {word: [h]}",
		"(['a', 'b'][h % 2 + 1])::ENUM('a', 'b')",
	} {
		columns += fmt.Sprintf(", if(hash(id, %d) %% 5 = 0, NULL, %s) AS c%[1]d", i, value)
	}
	columns += ", array_value(word, NULL) AS pair"
	query := "SELECT bit_xor(hash(n, COLUMNS(*)::VARCHAR))::VARCHAR FROM (SELECT *, row_number() OVER (PARTITION BY k ORDER BY id) AS n " +
		"FROM typed)"
	// Materialize the table, so that it is stored.
	query = "FROM (WITH typed AS MATERIALIZED (SELECT " + columns + " FROM t WHERE random() < 2) " + query + ")"
	if merges, _ := newExchangeTrial(t, 1).check(query, `"batches": 16, "partitions": 16`, 2); merges == 0 {
		t.Error("no outputs were merged")
	}
}
