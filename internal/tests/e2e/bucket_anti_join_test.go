//go:build unix

package e2e

import (
	"fmt"
	"os"
	"testing"

	"github.com/millrace/millrace/internal/tests/storetest"
)

// This is the anti-join recipe of docs/guides/incremental.md, for whole files.
func TestBucket_AntiJoinAvoidsRepeatedCalls(t *testing.T) {
	needSQL(t)
	needTool(t, "python3", "Python")
	w, b := newParallelEnv(t, nil), storetest.NewBucket(t, "s3")
	w.write("paid.py", fmt.Sprintf(`def measure(record):
    with open(%q, "a") as log:
        log.write("x")
    return {"hash": record["hash"], "n": len(record["content"])}
`, w.path("calls")))
	w.extraEnv = append(w.extraEnv, b.Server.Env()...)
	c := w.newCluster(0)
	for _, name := range []string{"w1", "w2"} {
		c.startWorker(name, "--sandbox", "off", "--data-root", b.URL("lake")+"?endpoint="+b.Server.Endpoint())
		c.awaitWorkerReady(name)
	}
	results := b.URL("lake/results") + "/"
	c.wantSuccess(c.submitAndWait("-q", "SELECT '' AS hash, 0::BIGINT AS n LIMIT 0", "-o", results+"*.parquet"), "")

	const hashed = "SELECT sha256(content) AS hash, content FROM input"
	day := func(pattern string, wantCalls int) {
		t.Helper()
		submit := func(args ...string) runResult {
			return c.submitAndWait(append(args, "-q", "-f", "files", b.URL("lake/notes/"+pattern))...)
		}
		w.write("calls", "")
		missing := fmt.Sprintf("SELECT DISTINCT * FROM (%s) ANTI JOIN '%s' USING (hash)", hashed, results)
		c.wantSuccess(submit("--sql", missing, "--python", "paid.py:measure", "-o", results, "--append"), "")
		if calls, err := os.ReadFile(w.path("calls")); err != nil || len(calls) != wantCalls {
			t.Errorf("%s: %d calls, want %d: %v", pattern, len(calls), wantCalls, err)
		}
		plain := submit("--sql", hashed, "--python", "paid.py:measure", "--sql", "SELECT hash, n FROM input ORDER BY hash")
		joined := fmt.Sprintf("SELECT hash, n FROM (%s) LEFT JOIN '%s' USING (hash) ORDER BY hash", hashed, results)
		c.wantSuccess(submit("--sql", joined), plain.stdout)
	}
	for n := range 50 {
		b.Put(fmt.Sprintf("lake/notes/%d.md", n), fmt.Sprint("note ", n))
	}
	day("*.md", 50)
	b.Put("lake/notes/7.md", "corrected")
	day("*.md", 1)
	// Two documents trade places, and most of the others leave the input.
	b.Put("lake/notes/10.md", "note 11")
	b.Put("lake/notes/11.md", "note 10")
	day("1*.md", 0)
}
