//go:build unix

package cli

import (
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/base/shellword"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

func TestGrowingFile_JobReadsPlannedPrefix(t *testing.T) {
	w := newWorkspace(t, map[string]string{"lines": "a\nb\n", "whole": "a\nb\n", "1.txt": "a\n", "2.txt": "b\n", "open": "a\nb"})
	const perLine = `run --slots 1 --batch 1 --shell --command `
	w.want(w.runLine(perLine+`'cat; echo c >>lines' lines`), 0, "a\nb\n")
	// The first attempt reads the file directly, and sees the unfinished line.
	w.want(w.runLine(`run --shell --command 'printf c >>whole; cat' whole`), 0, "a\nb\n")
	w.want(w.runLine(perLine+`'cat {}; echo c >>2.txt' 1.txt 2.txt`), 0, "a\nb\nc\n")

	got := w.runLine(perLine + `'cat; echo c >>open' open`)
	if got.exitStatus != 1 || !strings.Contains(got.stderr, "--incremental") || strings.Contains(got.stderr, "millrace retry") {
		t.Errorf("an unfinished line has grown: %+v", got)
	}
}

func TestGrowingFile_RetryReadsSamePrefix(t *testing.T) {
	w := newWorkspace(t, map[string]string{"a.log": "a\nb\n"})
	const picky = `--batch 1 --retries 0 --max-bad 1 --shell --command 'read x; test $x = a -o -e ok && echo $x'`
	w.want(w.runLine("run -q -o out/ "+picky+" a.log"), 0, "")
	w.writeFile("ok", "")
	w.writeFile("a.log", "a\nb\nc\n")
	w.mustStdout(w.runLine("retry"))
	if got := (&testCluster{workspace: w}).readPartFiles(filepath.Join(w.dir, "out")); got != "a\nb\n" {
		t.Errorf("the output is %q", got)
	}
}

func TestGrowingFile_ClusterDoesNotAdviseRetryAfterTruncation(t *testing.T) {
	longtest.Skip(t)
	c := newWorkspace(t, map[string]string{"a.log": "a\nb\n"}).startCluster()
	c.startWorker("w", "--slots", "1", "--sandbox", "off")
	got := c.runClient("submit", "--wait", "--batch", "1", "--shell", "--command", "cat; : >"+shellword.Quote(filepath.Join(c.dir, "a.log")), "a.log")
	if !strings.Contains(got.stderr, "run the job again") || strings.Contains(got.stderr, "retry") || strings.Contains(got.stderr, "eligible") {
		t.Errorf("%+v", got)
	}
}

// appendRecords appends numbered records to a file, in pieces of random size, until stop is called. The counter has the
// number of complete records.
func appendRecords(path, header, recordFormat string, random *rand.Rand) (complete *atomic.Int64, stop func()) {
	file := must.Get(os.Create(path))
	complete = new(atomic.Int64)
	pending := header
	var unwrittenEnds []int // the offsets in pending at which records end
	var started int
	appendPiece := func(size int) {
		for ; len(pending) < size; started++ {
			pending += fmt.Sprintf(recordFormat, started+1)
			unwrittenEnds = append(unwrittenEnds, len(pending))
		}
		must.Get(file.WriteString(pending[:size]))
		pending = pending[size:]
		for i := range unwrittenEnds {
			unwrittenEnds[i] -= size
		}
		for ; len(unwrittenEnds) > 0 && unwrittenEnds[0] <= 0; unwrittenEnds = unwrittenEnds[1:] {
			complete.Add(1)
		}
	}
	appendPiece(200)

	var writer sync.WaitGroup
	var isStopped atomic.Bool
	writer.Go(func() {
		defer file.Close()
		for !isStopped.Load() {
			appendPiece(1 + random.IntN(1<<random.IntN(12)))
			time.Sleep(time.Duration(random.IntN(1000)) * time.Microsecond)
		}
	})
	return complete, func() {
		isStopped.Store(true)
		writer.Wait()
	}
}

// Each result must be that of a prefix of whole records, which includes those that were complete at submission. A job
// that has planned an unfinished record may fail instead, and is then repeated.
func TestGrowingFile_RandomAppends(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	c := newWorkspace(t, nil).startCluster()
	c.startWorker("w")
	seed := rand.Uint64()
	t.Log("seed", seed)

	for i, f := range []struct{ name, header, record, columns string }{
		{"a.log", "", "%d end\n", "split_part(line, ' ', 1)::BIGINT k, split_part(line, ' ', 2) v"},
		{"crlf.csv", "k,v\r\n", "%d,end\r\n", "k, v"},
		{"quoted.csv", "k,v\n", "%d,\"a\n0,\"\"b\"\"\nend\"\n", "k, v"},
		{"a.json", "", "{\"k\":%d,\"v\":\"end\"}\n", "k, v"},
		{"pretty.json", "", "{\n  \"k\": %d,\n  \"v\": \"end\"\n}\n", "k, v"},
	} {
		// The file is both the job's source and a table, and the two must have the same records.
		query := fmt.Sprintf("SELECT count(*) n, count(*) = max(k) AND count(DISTINCT k) = max(k) AND bool_and(coalesce(v, '') LIKE '%%end') "+
			"AND count(*) = (SELECT count(*) FROM '%s') ok FROM (SELECT %s FROM input)", f.name, f.columns)
		complete, stop := appendRecords(filepath.Join(c.dir, f.name), f.header, f.record, rand.New(rand.NewPCG(seed, uint64(i))))
		for _, command := range []string{"run", "submit --wait", "submit --wait --upload"} {
			const maxTries = 50
			for try := 1; ; try++ {
				atSubmission := complete.Load()
				args := append(strings.Fields(command), "--output-format", "csv", query, f.name)
				got := c.runClient(args...)
				plannedUnfinished := strings.Contains(got.stderr, "--incremental") || strings.Contains(got.stderr, "submit it again") ||
					strings.Contains(got.stderr, "a bad record")
				if got.exitStatus != 0 && plannedUnfinished && try < maxTries {
					t.Logf("%s %s: %s", command, f.name, got.stderr)
					continue
				}

				var count int64
				if _, err := fmt.Sscanf(got.stdout, "n,ok\n%d,true\n", &count); err != nil || got.exitStatus != 0 || count < atSubmission {
					t.Errorf("%s %s: %d records were complete: %+v", command, f.name, atSubmission, got)
				}
				break
			}
		}
		stop()
	}
}
