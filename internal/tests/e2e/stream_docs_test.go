//go:build unix

package e2e

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
)

// documentedQuery is a query that appears in the documentation of streams.
type documentedQuery struct {
	sql        string
	late       string // the value of --late on the query's line, if any
	isBatchJob bool   // the docs run it as an ordinary job, not as a stream
}

var (
	// queryPattern matches the four forms in which the docs show a query: an SQL code block, a stage of a job file,
	// a quoted string, and text in backticks.
	queryPattern = regexp.MustCompile("```sql\n([^`]+)```" + `|- sql: \|\n((?: {6}.*\n)+)|- sql: (.+)` +
		`|"((?:SELECT|FROM|WITH) [^"\n]+)"|'((?:SELECT|FROM|WITH) [^'\n]+)'|` + "`((?:SELECT|FROM|WITH) [^`\n]+)`")
	readsInput = regexp.MustCompile(`(?i)\bFROM\s+input\b`)
	lateFlag   = regexp.MustCompile(`--late (\w+)`)
)

// documentedQueries returns the queries of a page. It fails if the page has a query in a form that queryPattern
// doesn't match.
func documentedQueries(t *testing.T, page string) (queries []documentedQuery) {
	data, err := os.ReadFile(filepath.Join("../../../docs", page))
	if err != nil {
		t.Fatal(err)
	}
	text := string(data)
	if missed := readsInput.FindString(queryPattern.ReplaceAllString(text, "")); missed != "" {
		t.Fatalf("%s has a query that queryPlaces misses", page)
	}
	for _, at := range queryPattern.FindAllStringIndex(text, -1) {
		q := documentedQuery{sql: strings.Join(queryPattern.FindStringSubmatch(text[at[0]:at[1]])[1:], "")}
		line, _, _ := strings.Cut(text[strings.LastIndexByte(text[:at[0]], '\n')+1:], "\n")
		if late := lateFlag.FindStringSubmatch(line); late != nil {
			q.late = late[1]
		}
		q.isBatchJob = page == "reference/kafka.md" || strings.Contains(line, "--until now") || strings.Contains(line, "--incremental")
		if readsInput.MatchString(q.sql) {
			queries = append(queries, q)
		}
	}
	return queries
}

// lastYear is the year of the last event. That event closes all earlier windows. Its own windows stay open in a
// stream, so their rows are not compared.
const lastYear = "2021-"

// produceEvents fills the topic "events" with records that have all the columns used in the docs. Some records are
// duplicated.
func produceEvents(t *testing.T, broker string) (first string) {
	client, err := kgo.NewClient(kgo.SeedBrokers(broker), kgo.DefaultProduceTopic("events"))
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	if _, err := kadm.NewClient(client).CreateTopic(t.Context(), 1, 1, nil, "events"); err != nil {
		t.Fatal(err)
	}
	const count = 600
	var messages []*kgo.Record
	for i := range count + 1 {
		at := time.Date(2020, 6, 1, 11, 50, 0, 0, time.UTC).Add(time.Duration(i) * 2 * time.Second)
		// Insert a pause halfway through the events, so that session windows end.
		if i >= count/2 {
			at = at.Add(40 * time.Minute)
		}
		if i == count {
			at = at.AddDate(1, 0, 0)
		}
		value := fmt.Appendf(nil, `{"ts":"%s","id":%d,"status":%d,"service":"s%d","price":%d,"country":"c%d","visitor":"v%d","page":"p%d"}`,
			at.Format(time.DateTime), i, []int{200, 500, 200, 200, 404, 200, 200}[i%7], i%2, i*37%200, i%3, i%5, i*i%11)
		for range 1 + i%4/3 {
			messages = append(messages, &kgo.Record{Key: fmt.Appendf(nil, "k%d", i%4), Value: value})
		}
	}
	if err := client.ProduceSync(t.Context(), messages...).FirstErr(); err != nil {
		t.Fatal(err)
	}
	return string(messages[0].Value) + "\n"
}

// Each query in the documentation of streams gives the same rows as a stream and as an ordinary job, both locally
// and on a cluster.
func TestStream_DocumentedQueriesMatchBatchJobs(t *testing.T) {
	needSQL(t)
	broker := parallelWithKafka(t)
	w := newLongEnv(t, nil)
	c := w.newCluster(0)
	c.startWorker("w1", "--slots", "2")
	w.write("old/a.json", produceEvents(t, broker))
	var queries []documentedQuery
	for _, page := range []string{"guides/stream.md", "reference/streams.md", "reference/kafka.md"} {
		found := documentedQueries(t, page)
		if queries = append(queries, found...); len(found) == 0 {
			t.Errorf("%s has no query", page)
		}
	}
	for i, q := range queries {
		if slices.Index(queries, q) == i {
			t.Log(q.sql)
			c.checkDocumentedQuery(fmt.Sprint("q", i), q, broker)
		}
	}
}

func (c *cluster) checkDocumentedQuery(name string, q documentedQuery, broker string) {
	job := func(folder string, follows bool) string {
		// Ignore the error: encoding a string can't fail.
		sql, _ := json.Marshal(q.sql)
		follow, every := "", ""
		if follows {
			if follow, every = "follow: {}", ", every: 1s"; q.late != "" {
				follow = "follow: {late: " + q.late + "}"
			}
		}
		c.write(name+folder+".yaml", fmt.Sprintf("source: {kafka: {brokers: ['%s'], topics: [events]}, format: json}\n%s\nstages: [{sql: %s}]\n"+
			"sink: {format: csv, files: {folder: %s%s}}\n", broker, follow, sql, name+folder, every))
		return name + folder + ".yaml"
	}
	c.wantSuccess(c.run("run", "-q", job("want", false)), "")
	want := c.closedRows(name+"want", 0)
	if len(want) < 3 {
		c.Fatalf("the events give too few rows for %s: %q", q.sql, want)
	}
	if q.isBatchJob {
		c.wantSuccess(c.submitAndWait("-q", job("cluster", false)), "")
		if got := c.closedRows(name+"cluster", 0); !slices.Equal(got, want) {
			c.Errorf("%s gives %q on a cluster, and %q alone", q.sql, got, want)
		}
		return
	}
	alone, id := c.spawn(millraceBinary, "run", job("alone", true)), c.submitAsync(job("cluster", true))
	for _, folder := range []string{"alone", "cluster"} {
		c.eventually(folder+": the rows of "+q.sql, func() bool {
			if alone.HasExited() || c.job(id).GetFailure() != nil {
				c.Fatalf("%s has failed:\n%s\n%v", q.sql, alone.log, c.job(id).GetFailure())
			}
			keys := 0
			// With running totals, only the last row for each key is guaranteed, so compare only those rows.
			if alone.log.HasLineWith("running totals") {
				keys = 1
			}
			return slices.Equal(c.closedRows(name+folder, keys), want)
		})
	}
	c.signal(alone.cmd, syscall.SIGINT)
	c.run("cancel", id)
	<-alone.done
}

// closedRows applies latestRows to the CSV files in a folder. It omits the headers, and the rows from lastYear,
// whose windows are still open.
func (w *testEnv) closedRows(folder string, keys int) []string {
	var text strings.Builder
	for _, name := range w.listFolder(folder) {
		if strings.HasPrefix(name, "part-") {
			_, rows, _ := strings.Cut(w.read(folder+"/"+name), "\n")
			text.WriteString(rows)
		}
	}
	return slices.DeleteFunc(latestRows(text.String(), keys), func(row string) bool { return strings.Contains(row, lastYear) })
}
