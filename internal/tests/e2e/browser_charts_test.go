//go:build linux && cgo

package e2e

import (
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"
)

func TestBrowser_ChartsAgreeWithStatusLine(t *testing.T) {
	w := newParallelEnv(t, nil)
	b, c := w.newBrowser(), w.newCluster(0)
	c.startWorker("node1", "--slots", "2")
	c.awaitWorkerReady("node1")
	link := c.startWebOnLoopback()
	s := &clusterTab{b, c, link, b.openLink(link)}

	// The stage that merges the groups has batches of another size, which must not appear in the chart. There are so few
	// batches that the line of the delay has a single point, which is their mean however evenly they start.
	s.write("ids.csv", "id\n"+strings.Repeat("1\n2\n", 100))
	job := c.submitAsync("--batch", "100", "--delay", "300ms",
		"--sql", "SELECT id, count(*) AS n FROM input GROUP BY id", "ids.csv")
	c.awaitJobEnd(job, "done")
	records, delay := s.awaitSpeedLine(job, 100)
	s.openJob(job)
	s.awaitChartValue("Batch size", records)
	s.awaitChartLineEnd("Batch size", records)
	s.awaitChartValue("Delay", delay)
	s.awaitChartLineEnd("Delay", delay)
	s.savePicture("charts-job")

	// The stream's second batch is smaller than its first, so the latest figures differ from the overall means.
	s.write("lines.txt", strings.Repeat("a\n", 10))
	stream := c.submitAsync("--follow", "--batch", "10", "--command", "cat", "lines.txt", "-o", "lines/")
	s.awaitSpeedLine(stream, 10)
	s.must(s.openForAppend("lines.txt").WriteString(strings.Repeat("b\n", 4)))
	records, delay = s.awaitSpeedLine(stream, 4)
	s.openJob(stream)
	s.awaitChartValue("Batch size", records)
	s.awaitChartLineEnd("Batch size", records)
	s.awaitChartValue("Delay", delay)
	s.awaitChartLineEnd("Delay", delay)
	s.savePicture("charts-stream")
}

var speedLinePattern = regexp.MustCompile(`(?m)^speed .*batches of (\d+) records(?:, delay (\S+))?`)

// awaitSpeedLine waits until `millrace get` shows batches of the given size. It returns that size, and the delay in
// seconds, which is 0 if the line shows none.
func (s *clusterTab) awaitSpeedLine(id string, size int) (records, delaySeconds float64) {
	s.Helper()
	var match []string
	s.c.eventually(fmt.Sprintf("the status shows batches of %d records", size), func() bool {
		match = speedLinePattern.FindStringSubmatch(s.run("get", id).stdout)
		return match != nil && match[1] == strconv.Itoa(size)
	})
	if match[2] == "" {
		return float64(size), 0
	}

	delay, err := time.ParseDuration(match[2])
	s.must(nil, err)
	return float64(size), delay.Seconds()
}

// findChartScript finds the chart with a label, and defines a function that converts text such as "40 ms" or
// "1 min 5 s" to a number of seconds, or "100 records" to 100.
const findChartScript = `
	const chart = [...document.querySelectorAll('#charts figure')].find(f => f.querySelector('figcaption').firstChild.textContent == %q);
	const toNumber = text => [...text.matchAll(/([\d.]+) ?(ms|min)?/g)]
		.reduce((sum, m) => sum + m[1] * ({ms: 0.001, min: 60}[m[2]] ?? 1), 0);`

// maxRoundingError returns how far a number on the page, which has two digits and at most microseconds, may be from the
// exact value.
func maxRoundingError(exact float64) float64 { return 0.06*exact + 1e-6 }

// awaitChartValue waits until the large number above a chart has the given value.
func (s *clusterTab) awaitChartValue(label string, want float64) {
	s.Helper()
	s.awaitCondition(`(() => {`+findChartScript+`
		return Math.abs(toNumber(chart.querySelector('.value').firstChild.textContent) - %g) <= %g;
	})()`, label, want, maxRoundingError(want))
}

// awaitChartLineEnd waits until the line in a chart ends at the given value.
func (s *clusterTab) awaitChartLineEnd(label string, want float64) {
	s.Helper()
	s.awaitCondition(`(() => {`+findChartScript+`
		const line = chart.querySelector('path.line'), height = line.ownerSVGElement.viewBox.baseVal.height;
		const end = toNumber(chart.querySelector('.peak').textContent) * (1 - line.getPointAtLength(line.getTotalLength()).y / height);
		return Math.abs(end - %g) <= %g;
	})()`, label, want, maxRoundingError(want))
}
