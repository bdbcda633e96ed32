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

// awaitSlowReason calls the function step repeatedly until the job is reported as slow. The job's first reason must have
// the given kind, and `top` must show the given words.
func (c *cluster) awaitSlowReason(id string, step func(), kind, words string) {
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

func TestScheduling_SlowReportNamesLargeGzip(t *testing.T) {
	c := newParallelEnv(t, map[string]string{"all.txt.gz": largeGzip()}).newCluster(2)
	id := c.submitAsync("--command", "sleep 1000", "all.txt.gz")
	c.awaitSlowReason(id, func() {}, "large_file", "all.txt.gz (2.0 MB) is compressed")
	c.run("cancel", id)
	c.awaitJobEnd(id, "cancelled")
	if got := c.run("get", id); !tableHas(got, "slow The file all.txt.gz", "Decompress it") {
		t.Errorf("after the job's end, get prints:\n%s", got.stdout)
	}
}

func TestScheduling_SlowReportNamesSlowWorker(t *testing.T) {
	c, g := newGatedCluster(t, 2)
	tenForOne := func() {
		var held *gatedCall
		for passed := 0; passed < 10 || held == nil; {
			if q := g.nextCall(); q.worker == "w2" {
				held = q
			} else {
				q.pass()
				passed++
			}
		}
		held.pass()
	}
	c.awaitSlowReason(c.submitGatedJob("line", 100_000), tenForOne, "slow_worker", "Worker w2")
}

func TestScheduling_SlowReportNamesRetries(t *testing.T) {
	c := newParallelEnv(t, nil).newCluster(1)
	id := c.submitAsync("--each-line", "--retries=3", "--shell", "--command", `echo {}; test "$MILLRACE_ATTEMPT" -gt 2 || exit 7`, c.writeLines("line", 1000))
	c.awaitSlowReason(id, func() {}, "retries", "status 7")
}

func TestScheduling_SlowReportNamesKeySkew(t *testing.T) {
	needSQL(t)
	lines := strings.Repeat("hot\n", 95_000) + strings.Join(numberedLines("key", 5_000), "\n")
	c := newParallelEnv(t, map[string]string{"in.txt": lines}).newCluster(2)
	id := c.submitAsync("--reducer", "if grep -c hot; then exec sleep 1000; fi", "--partitions=4", "in.txt")
	c.awaitSlowReason(id, func() {}, "skew", "of the records of stage reducer")
}

func TestScheduling_SlowReportNamesRateLimit(t *testing.T) {
	c, g := newGatedCluster(t, 3)
	g.open()
	c.awaitSlowReason(c.submitGatedJob("line", 1000, "--rate=1/s", "-j2"), func() {}, "rate", "the rate of 1/s")
}

// Healthy jobs are not reported as slow. Each job here runs long enough that such a report would be possible.
func TestScheduling_HealthyJobIsNotReportedSlow(t *testing.T) {
	files := map[string]string{}
	for i := range 6 {
		files[fmt.Sprintf("in/%d.txt.gz", i)] = largeGzip()
	}
	c := newParallelEnv(t, files).newCluster(0)
	c.startWorker("w1", "--slots=2")
	c.awaitWorkerReady("w1")
	for _, args := range [][]string{
		{"--shell", "--command", "wc -l; sleep 0.8", "in"},
		{"-j2", "--rate=1000/s", "--command", "sleep {}", ":::", "0.8", "0.8", "0.8", "0.8", "0.8"},
	} {
		id := c.submitAsync(args...)
		c.awaitJobEnd(id, "done")
		if reasons := c.job(id).GetStats().GetReasons(); len(reasons) > 0 {
			t.Errorf("%q is slow: %v", args, reasons)
		}
	}
}
