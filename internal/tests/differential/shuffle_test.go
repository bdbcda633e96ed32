package differential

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
	outputs "github.com/millrace/millrace/internal/storage/store/jobdata"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

// rangeCountingStore counts the bytes that the first job reads in byte ranges. Only exchanges make such reads.
type rangeCountingStore struct {
	store.Store
	rangeBytesRead atomic.Int64
}

func (s *rangeCountingStore) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	if strings.HasPrefix(name, outputs.JobPrefix(1)) {
		s.rangeBytesRead.Add(max(length, 0))
	}
	return s.Store.Read(ctx, name, offset, length)
}

// shuffleFixture runs queries over one input, and compares their results with DuckDB's.
type shuffleFixture struct {
	*testing.T
	*duckDBOracle
}

func newShuffleFixture(t *testing.T, megabytes int) shuffleFixture {
	longtest.Skip(t)
	o := &duckDBOracle{newJobChecker(t, nil).db, t.Context(), t.TempDir()}
	if err := o.generateLargeInput("csv", megabytes); err != nil {
		t.Fatal(err)
	}
	return shuffleFixture{t, o}
}

// checkQuery runs a query with the given batch options. It returns the number of the job's merges, and the number of
// bytes that its exchanges have read.
func (f shuffleFixture) checkQuery(query, batch string, slots int) (merges, read int64) {
	counted := &rangeCountingStore{Store: store.NewMemory()}
	cluster, err := embedded.Start(embedded.Config{
		Slots: slots, MemoryBytes: int64(slots) * slotMemoryBytes, TempDir: f.TempDir(), Store: counted,
		HasDurableLog: true, IsResumable: true, Logger: slog.New(slog.DiscardHandler),
	})
	must.OK(f, err)
	defer cluster.Close()
	must.OK(f, cluster.WaitUntilReady(f.Context()))

	file := fmt.Appendf(nil, `{"tables": {"t": %q}, "stages": [{"sql": %q}], "sink": {"format": "json"}, "batch": {%s}, "speculate": false}`,
		filepath.Join(f.jobDir, "in", "*.csv"), query, batch)
	out, err := runJob(f.Context(), cluster.Client, file, func(job *pb.Job) { merges = job.GetStats().GetMerges() })
	must.OK(f, err)

	answer := filepath.Join(f.jobDir, "want.json")
	must.OK(f, f.exec("COPY (WITH t AS (FROM input) %s) TO '%s'", query, answer))
	want, err := os.ReadFile(answer)
	must.OK(f, err)
	if got := out.data; !bytes.Equal(got, want) {
		f.Errorf("got %.1000s, want %.1000s", got, want)
	}
	return merges, counted.rangeBytesRead.Load()
}

// A shuffle with 32 times as many slots may read at most twice as many bytes from the store.
func TestShuffle_BytesReadGrowLittleWithSlots(t *testing.T) {
	const query = `SELECT bit_xor(hash(id, x, word, n))::VARCHAR AS sum FROM (SELECT *, row_number() OVER (PARTITION BY h ORDER BY id) AS n FROM t)`
	longtest.SkipCostly(t)

	trial := newShuffleFixture(t, 42)
	_, few := trial.checkQuery(query, "", 2)
	_, many := trial.checkQuery(query, "", 64)
	t.Logf("the exchange reads %d bytes on 2 slots, and %d on 64", few, many)
	if few == 0 || many > 2*few {
		t.Error("want at most twice as many")
	}
}

// Values of every type survive the merging of small shuffle outputs, which 16 batches in 16 partitions provoke.
func TestShuffle_MergesPreserveAllTypes(t *testing.T) {
	columns := "id, h % 999 AS k"
	for i, value := range []string{
		"h % 2 = 0", "(h % 100)::TINYINT", "h::HUGEINT << 70", "x::DECIMAL(9, 2)", "word", "encode(word)", "to_seconds(h)",
		"md5(word)::UUID",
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
	if merges, _ := newShuffleFixture(t, 1).checkQuery(query, `"batches": 16, "partitions": 16`, 2); merges == 0 {
		t.Error("no outputs were merged")
	}
}
