//go:build unix

package e2e

// These fixtures contain what local runs have found out about their input: how to read its columns, and which of its
// files they have seen. Each test takes away the evidence, so that only the stored decision gives the right result.

import (
	"fmt"
	"os"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/tests/must"
)

// fixtureStream is a stream over files that writes to the folder with its name.
type fixtureStream struct {
	name, source, follow, stages string
}

// spawnStream starts a stream, which leaves only its bookmark in the folder store.
func (c *cluster) spawnStream(s fixtureStream, flags ...string) *process {
	const job = "{source: {%s}, follow: {%s}, stages: [%s], sink: {format: json, files: {folder: %s, every: 1s}}}"
	c.write(s.name+".yaml", fmt.Sprintf(job, s.source, s.follow, s.stages, s.name))
	p := c.spawn(c.binary, bookmarkedRunArgs(append(flags, s.name+".yaml")...)...)
	c.coordinator = p // so that a failure shows its log
	return p
}

// awaitValues waits until a stream has written as many rows as there are values, and checks that the rows have these
// values in the column v.
func (c *cluster) awaitValues(p *process, folder string, values ...string) {
	c.Helper()
	c.eventually(folder+" has all results", func() bool {
		hasDiscardedState := p.log.HasLineWith("rebuild its open windows") // some results would never come
		return len(c.readRows(folder)) >= len(values) || hasDiscardedState || p.HasExited()
	})

	var want []string
	for _, value := range values {
		want = append(want, fmt.Sprintf(`{"v":%q}`, value))
	}
	if got := c.readRows(folder); !slices.Equal(got, slices.Sorted(slices.Values(want))) {
		c.Fatalf("%s contains %s, want %s\n%s", folder, got, want, p.log)
	}
}

// interruptAtValues stops a stream after awaitValues, and checks that it has written nothing else.
func (c *cluster) interruptAtValues(p *process, folder string, values ...string) {
	c.Helper()
	c.awaitValues(p, folder, values...)
	p.Signal(syscall.SIGINT)
	c.awaitExit(p, 130)
	c.awaitValues(p, folder, values...)
}

// versionSums sums a column that may contain versions, which makes the planner rewrite the query.
var versionSums = fixtureStream{
	name: "sums", source: "files: [versions], format: csv",
	stages: sqlStages("SELECT round(sum(release), 2)::VARCHAR AS v FROM input GROUP BY " + minuteWindow),
}

// pricesJob computes with decimal commas. It copies doubtful dates, both from its input and from a table.
var pricesJob = bookmarkedRunArgs("--incremental", "--output-format", "json", "-o", "doubled/", "prices",
	"--sql", "SELECT 2 * price AS price, day, since FROM input JOIN 'products.csv' USING (k)")

func TestRecord_DoubtfulColumns(t *testing.T) {
	c := newRecordingEnv(t, "doubtful-columns").asRelease("old")
	c.write("versions/1.csv", "ts,release\n"+atMinute(0)+",3.9\n"+atMinute(1)+",3.10\n"+atMinute(1)+",3.1\n")
	c.interruptAtValues(c.spawnStream(versionSums), "sums", "3.9")

	c.write("products.csv", "k,since\na,03/04/2019\nb,05/06/2019\n")
	c.write("prices/1.csv", "k;price;day\na;9,75;01/02/2020\n")
	c.runOK(pricesJob...)
	c.remove("versions/1.csv", "prices/1.csv", "sums.yaml")
}

// The new values alone would be read differently: 0.5 as a plain number, 1.500 as doubtful, and 13/02/2020 as a date.
func TestUpgrade_JobsKeepReadingOfDoubtfulColumns(t *testing.T) {
	needSQL(t)
	forEachRelease(t, "doubtful-columns", func(w *testEnv) {
		c := w.asRelease("new")
		c.write("versions/2.csv", "ts,release\n"+atMinute(1)+",0.5\n"+atMinute(5)+",1\n")
		edited := versionSums
		edited.stages += ", " + sqlStages(addedStep)
		edited.follow = "idle: 1s" // so that the deleted file doesn't hold the window open
		c.interruptAtValues(c.spawnStream(edited, "--if-changed", "keep"), "sums", "3.9", "6.7")

		c.write("prices/2.csv", "k;price;day\nb;1.500;13/02/2020\n")
		c.runOK(pricesJob...)
		c.wantRows("doubled", `{"price":19.5,"day":"01/02/2020","since":"03/04/2019"}`,
			`{"price":3000.0,"day":"13/02/2020","since":"05/06/2019"}`)
	})
}

// distinctNumbers follows the output of distinctNumbersInput, whose integers become fractions.
var (
	distinctNumbers = fixtureStream{
		name: "distinct", source: "files: [parts], format: json",
		stages: sqlStages("SELECT DISTINCT ON (n) k AS v FROM input"),
	}
	distinctNumbersInput = bookmarkedRunArgs("--incremental", "--format", "lines", "--command", "cat", "-o", "parts/", "raw")
)

// A stream has widened the key of its DISTINCT, and must still recognize the keys from before.
func TestRecord_GrownColumns(t *testing.T) {
	c := newRecordingEnv(t, "grown-columns").asRelease("old")
	c.write("raw/1.txt", `{"k":"a","n":1}`+"\n")
	c.runOK(distinctNumbersInput...)
	p := c.spawnStream(distinctNumbers)
	c.awaitValues(p, "distinct", "a")
	c.write("raw/2.txt", `{"k":"b","n":2.5}`+"\n")
	c.runOK(distinctNumbersInput...)
	c.interruptAtValues(p, "distinct", "a", "b")
	c.remove("raw", "distinct.yaml")
}

func TestUpgrade_StreamKeepsGrownColumns(t *testing.T) {
	needSQL(t)
	forEachRelease(t, "grown-columns", func(w *testEnv) {
		// Only the saved edition of the folder shows that its part files have expired, and were not replaced.
		c := w.asRelease("new")
		c.runShell("rm parts/part-*")
		c.write("parts/part-later.txt", `{"k":"x","n":1}`+"\n"+`{"k":"x","n":2.5}`+"\n"+`{"k":"c","n":3}`+"\n")
		c.interruptAtValues(c.spawnStream(distinctNumbers), "distinct", "a", "b", "c")
	})
}

// localHourSums follows a log, with windows in local time.
var localHourSums = fixtureStream{
	name: "sums", source: "files: [logs/app.log], format: json", follow: "late: 90m",
	stages: sqlStages("SELECT hour(start) || ': ' || total AS v FROM " +
		"(SELECT date_trunc('hour', ts AT TIME ZONE 'Asia/Tokyo') AS start, sum(n) AS total FROM input GROUP BY start)"),
}

// logLine returns a record whose time is in the given hour in Tokyo.
func logLine(hour, n int) string {
	return fmt.Sprintf(`{"ts":"2020-01-01T%02d:10:00+09:00","n":%d}`+"\n", hour, n)
}

// The log has an archive that is older than the stream, and was rotated once while the stream ran.
func TestRecord_RotatedLogs(t *testing.T) {
	c := newRecordingEnv(t, "rotated-logs").asRelease("old")
	c.write("logs/app.log.1.gz", gzipUncompressed(logLine(13, 7000000)))
	c.write("logs/app.log", logLine(8, 1)+logLine(11, 20))
	p := c.spawnStream(localHourSums)
	c.awaitValues(p, "sums", "8: 1")
	c.runShell("cd logs && mv app.log.1.gz app.log.2.gz && mv app.log app.log.1")
	c.write("logs/app.log", logLine(13, 300)+logLine(14, 4000))
	c.waitTimeout += time.Minute // the rotated file holds the window open until it counts as idle
	c.interruptAtValues(p, "sums", "8: 1", "11: 20")
	c.remove("sums.yaml")
}

// The stream has missed a generation of the log, and must tell it from the old archive, which looks as new.
func TestUpgrade_StreamRecognizesRotatedLogs(t *testing.T) {
	needSQL(t)
	forEachRelease(t, "rotated-logs", func(w *testEnv) {
		c := w.asRelease("new")
		lastReadAt := must.Get(os.Stat(c.path("logs/app.log"))).ModTime()
		c.write("logs/app.log.1.gz", gzipUncompressed(logLine(14, 50000)))
		c.runShell("cd logs && mv app.log.2.gz app.log.4.gz && mv app.log.1 app.log.3 && gzip app.log.3 && mv app.log app.log.2")
		c.write("logs/app.log", logLine(14, 600000)+logLine(17, 0))
		for _, name := range []string{"app.log.4.gz", "app.log.1.gz", "app.log"} {
			must.OK(c, os.Chtimes(c.path("logs/"+name), time.Time{}, lastReadAt.Add(time.Hour)))
		}

		edited := localHourSums
		edited.follow = "late: 90m, idle: 1s" // so that the rotated files don't hold the windows open
		edited.stages += ", " + sqlStages(addedStep)
		c.interruptAtValues(c.spawnStream(edited, "--if-changed", "keep"), "sums", "8: 1", "11: 20", "13: 300", "14: 654000")
	})
}
