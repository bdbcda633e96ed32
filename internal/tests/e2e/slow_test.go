//go:build unix

package e2e

import (
	"compress/gzip"
	"fmt"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
)

// The slow jobs in these tests never end. The cause of their slowness keeps growing until it is reported. So on a
// busy machine the report may come later, but the test doesn't fail.

// isSlow calls the function step repeatedly until the job is reported as slow. The job's first reason must have
// the given kind, and `top` must show the given words.
func (c *cluster) isSlow(id string, step func(), kind, words string) {
	c.Helper()
	var reasons []*pb.SlowReason
	defer func() { c.Log(reasons) }()
	c.eventually("the first reason is "+kind, func() bool {
		step()
		reasons = c.job(id).GetStats().GetReasons()
		return len(reasons) > 0 && reasons[0].GetKind() == kind && tableHas(c.run("top"), id+" is slow", words)
	})
}

// largeGzip returns a gzip file of 2 MB.
func largeGzip() string {
	var b strings.Builder
	z, _ := gzip.NewWriterLevel(&b, gzip.NoCompression)
	fmt.Fprint(z, strings.Repeat("some text\n", 200_000))
	z.Close()
	return b.String()
}

func TestSlowBecauseOfOneGzip(t *testing.T) {
	c := parallel(t, map[string]string{"all.txt.gz": largeGzip()}).newCluster(2)
	id := c.begin("--command", "sleep 1000", "all.txt.gz")
	c.isSlow(id, func() {}, "large_file", "all.txt.gz (2.0 MB) is compressed")
	c.run("cancel", id)
	c.ends(id, "cancelled")
	if got := c.run("get", id); !tableHas(got, "slow The file all.txt.gz", "Decompress it") {
		t.Errorf("after the job's end, get prints:\n%s", got.stdout)
	}
}

func TestSlowBecauseOfOneWorker(t *testing.T) {
	c, g := asking(t, 2)
	tenForOne := func() {
		var held *question
		for passed := 0; passed < 10 || held == nil; {
			if q := g.next(); q.worker == "w2" {
				held = q
			} else {
				q.pass()
				passed++
			}
		}
		held.pass()
	}
	c.isSlow(c.asks("line", 100_000), tenForOne, "slow_worker", "Worker w2")
}

func TestSlowBecauseOfRetries(t *testing.T) {
	c := parallel(t, nil).newCluster(1)
	id := c.begin("--each-line", "--retries=3", "--shell", "--command", `echo {}; test "$MILLRACE_ATTEMPT" -gt 2 || exit 7`, c.lines("line", 1000))
	c.isSlow(id, func() {}, "retries", "status 7")
}

func TestSlowBecauseOfOneKey(t *testing.T) {
	needSQL(t)
	lines := strings.Repeat("hot\n", 95_000) + strings.Join(numbered("key", 5_000), "\n")
	c := parallel(t, map[string]string{"in.txt": lines}).newCluster(2)
	id := c.begin("--reducer", "if grep -c hot; then exec sleep 1000; fi", "--partitions=4", "in.txt")
	c.isSlow(id, func() {}, "skew", "of the records of stage reducer")
}

func TestSlowBecauseOfTheRate(t *testing.T) {
	c, g := asking(t, 3)
	g.opens()
	c.isSlow(c.asks("line", 1000, "--rate=1/s", "-j2"), func() {}, "rate", "the rate of 1/s")
}

// Healthy jobs are not reported as slow. Each job here runs long enough that such a report would be possible.
func TestHealthyJobsHaveNoReason(t *testing.T) {
	files := map[string]string{}
	for i := range 6 {
		files[fmt.Sprintf("in/%d.txt.gz", i)] = largeGzip()
	}
	c := parallel(t, files).newCluster(0)
	c.start("w1", "--slots=2")
	c.attached("w1")
	for _, args := range [][]string{
		{"--shell", "--command", "wc -l; sleep 0.8", "in"},
		{"-j2", "--rate=1000/s", "--command", "sleep {}", ":::", "0.8", "0.8", "0.8", "0.8", "0.8"},
	} {
		id := c.begin(args...)
		c.ends(id, "done")
		if reasons := c.job(id).GetStats().GetReasons(); len(reasons) > 0 {
			t.Errorf("%q is slow: %v", args, reasons)
		}
	}
}
