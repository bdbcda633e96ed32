//go:build linux && cgo

package sequences

import (
	"context"
	"flag"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/storetest"
	"github.com/millrace/millrace/internal/tests/testservers"
)

var allCells = flag.Bool("all-cells", false, "run the whole matrix, and not a sample")

// refusal describes unsupported combinations (cells) of input, step, output and mode, and the error with which
// they are refused.
type refusal struct {
	cells   string // a regular expression for "input step output mode"
	message string // a regular expression
	reason  string
}

// allowedRefusals lists all combinations that Millrace doesn't support. If a combination matches any entries, it
// must be refused with the message of one of those entries. Every other combination must give the right rows.
var allowedRefusals = []refusal{
	{`^pipe .* incremental$`, `can't tell what is new`, "a pipe can't be read twice"},
	{`^list (filter|group|top|python) .* incremental$`, `--incremental`, "only a program's values are remembered"},
	{` top .* incremental$`, `combine the records of different runs`, "an incremental run doesn't see the earlier rows"},
	{` group (table|topic|webhook) incremental$`, `totals`, "totals need an output in which they can be replaced"},
	{`^(parquet|bucket|url|list) .* follow$`, `reads only local files|can't be followed|not streams`, "only local text grows"},
	{` top .* follow$`, `a stream has no end`, "a stream has no last row to sort by"},
	{` file follow$`, `can't write just the file`, "a stream can't finish one file"},
	{` (filter|program|python) file incremental$`, `could not add their rows`, "rows can't be added to a Parquet file"},
}

// Every input has these records.
const (
	matrixQuery = "FROM (VALUES (1, 'a'), (2, 'b'), (3, 'a'), (4, 'c')) AS t(id, k)"
	matrixRows  = "1a 2b 3a 4c"
)

var matrixLines = []string{`{"id":1,"k":"a"}`, `{"id":2,"k":"b"}`, `{"id":3,"k":"a"}`, `{"id":4,"k":"c"}`}

var matrixInputs = map[string]func(*matrix) []string{
	"csv":        func(m *matrix) []string { return []string{m.root + "/in/a.csv"} },
	"parquet":    func(m *matrix) []string { return []string{m.root + "/in/a.parquet"} },
	"partitions": func(m *matrix) []string { return []string{m.root + "/in/by-k"} },
	"bucket":     func(m *matrix) []string { return []string{m.bucket.URL("in/*.parquet")} },
	"url":        func(m *matrix) []string { return []string{m.web + "/a.csv"} },
	"pipe":       func(*matrix) []string { return []string{"-"} },
	"list":       func(*matrix) []string { return append([]string{":::"}, matrixLines...) },
	"topic":      func(m *matrix) []string { return []string{"kafka://" + m.broker + "/in"} },
}

// matrixSteps are stages of a job file, each with its expected result. Every stage outputs the columns id and k.
var matrixSteps = map[string]struct{ stage, want string }{
	"filter":  {"sql: 'SELECT id, k FROM input WHERE id > 1'", "2b 3a 4c"},
	"group":   {"sql: 'SELECT sum(id)::BIGINT AS id, k FROM input GROUP BY k'", "2b 4a 4c"},
	"top":     {"sql: 'SELECT id, k FROM input ORDER BY id DESC LIMIT 2'", "3a 4c"},
	"program": {"command: cat, command_options: {input_format: json, output_format: json}, " + matrixColumns, matrixRows},
	"python":  {"python: '../in/f.py:f', " + matrixColumns, "2a 4b 6a 8c"},
}

const matrixColumns = "columns: 'id BIGINT, k VARCHAR'"

const matrixFunction = `import json
def f(r):
    r = json.loads(r) if isinstance(r, str) else r
    return {"id": 2 * int(r["id"]), "k": r["k"]}
`

// reader returns the rows that a command has written.
type reader func(outcome) ([]seenRow, error)

var matrixOutputs = map[string]func(m *matrix, name string) ([]string, reader){
	"stdout": func(*matrix, string) ([]string, reader) {
		return []string{"--output-format=json"}, func(o outcome) ([]seenRow, error) { return parseRows(o.Stdout) }
	},
	"file": func(m *matrix, name string) ([]string, reader) {
		path := filepath.Join(m.root, name, "a.parquet")
		return []string{"-o", path}, func(outcome) ([]seenRow, error) { return m.tool("read", []string{path}, "parquet") }
	},
	"folder": func(m *matrix, name string) ([]string, reader) { return into(m.onDisk(name), "--output-format=csv.gz") },
	"bucket": func(m *matrix, name string) ([]string, reader) {
		return into(m.inBucket(m.bucket, name), "--output-format=parquet", "--partition-by=k")
	},
	"table": func(m *matrix, name string) ([]string, reader) {
		return into(&table{conn: m.conn, address: m.database, name: name})
	},
	"topic": func(m *matrix, name string) ([]string, reader) {
		m.createTopic(name)
		return []string{"-o", "kafka://" + m.broker + "/" + name + "?key=k"}, func(outcome) ([]seenRow, error) { return m.consume(name) }
	},
	"webhook": (*matrix).webhook,
}

func into(d destination, flags ...string) ([]string, reader) {
	return append(flags, "-o", d.output()), func(outcome) ([]seenRow, error) {
		rows, _, err := d.read()
		return rows, err
	}
}

var matrixModes = map[string][]string{
	"run":         {"run"},
	"submit":      {"submit", "--wait"},
	"follow":      {"run", "--follow"},
	"incremental": {"run", "--incremental", "--store=store", "--key=k"},
}

// cell is one combination of input, step, output and mode in the test matrix.
type cell struct{ input, step, output, mode string }

func (c cell) names() []string { return []string{c.input, c.step, c.output, c.mode} }
func (c cell) String() string  { return strings.Join(c.names(), " ") }

// isEndless reports whether the cell's job is a stream that never ends by itself. Such a job is tested as a dry
// run. A dry run doesn't write to some outputs, so those outputs are tested with a stream from a pipe.
func (c cell) isEndless() bool { return c.mode == "follow" && c.input != "pipe" }

func (c cell) refusals() []refusal {
	return slices.DeleteFunc(slices.Clone(allowedRefusals), func(r refusal) bool { return !regexp.MustCompile(r.cells).MatchString(c.String()) })
}

func cells() (all []cell) {
	for _, input := range slices.Sorted(maps.Keys(matrixInputs)) {
		for _, step := range slices.Sorted(maps.Keys(matrixSteps)) {
			for _, output := range slices.Sorted(maps.Keys(matrixOutputs)) {
				for _, mode := range slices.Sorted(maps.Keys(matrixModes)) {
					if c := (cell{input, step, output, mode}); !c.isEndless() || output == "stdout" || output == "webhook" {
						all = append(all, c)
					}
				}
			}
		}
	}
	return all
}

// sample returns a small subset of the cells. Its supported cells cover each input, step and mode, and each output
// both on one machine and on a cluster. It also has one cell for each allowed refusal.
func sample(all []cell) []cell {
	rand.New(rand.NewPCG(1, 1)).Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
	covered := map[string]bool{}
	return slices.DeleteFunc(all, func(c cell) bool {
		covers, refusals := []string{c.input, c.step, c.mode, fmt.Sprint(c.output, c.mode == "submit")}, c.refusals()
		if len(refusals) > 1 {
			return true
		} else if len(refusals) == 1 {
			covers = []string{refusals[0].reason}
		}
		before := len(covered)
		for _, name := range covers {
			covered[name] = true
		}
		return len(covered) == before
	})
}

func TestMatrix(t *testing.T) {
	longtest.Skip(t)
	t.Parallel()
	m, chosen := newMatrix(t), cells()
	if !*allCells {
		chosen = sample(chosen)
	}
	ran := 0
	for _, c := range chosen {
		t.Run(c.String(), func(t *testing.T) { ran++; m.try(t, c) })
	}
	for _, r := range allowedRefusals {
		if ran == len(chosen) && m.counts.counts["refused: "+r.reason] == 0 {
			t.Errorf("no cell was refused because %s: delete the entry", r.reason)
		}
	}
}

// matrix holds the servers and the input data that all cells of the test matrix share.
type matrix struct {
	*lab
	counts                *tally
	bucket                *storetest.Bucket
	conn                  *pgx.Conn
	kafka                 *kgo.Client
	database, broker, web string
}

func newMatrix(t *testing.T) *matrix {
	m := &matrix{lab: newLab(t), counts: newTally(t), broker: startServer(t, testservers.Kafka)}
	m.startPython()
	m.bucket = m.startBucket()
	m.conn, m.database = m.startPostgres()
	m.kafka = must.Get(kgo.NewClient(kgo.SeedBrokers(m.broker), kgo.MetadataMinAge(10*time.Millisecond)))
	t.Cleanup(m.kafka.Close)

	in := filepath.Join(m.root, "in")
	writeFile(in+"/f.py", matrixFunction)
	must.Get(m.tool("write_duckdb", matrixQuery, in, "a.csv", "csv", "", []string{}))
	must.Get(m.tool("write_duckdb", matrixQuery, in, "a.parquet", "parquet", "snappy", []string{}))
	must.Get(m.tool("write_duckdb", matrixQuery, in+"/by-k", "a.csv", "csv", "", []string{"k"}))
	m.bucket.PutFile("in/a.parquet", in+"/a.parquet")
	m.createTopic("in")
	m.produce("in", matrixLines...)
	web := httptest.NewServer(http.FileServer(http.Dir(in)))
	t.Cleanup(web.Close)
	m.web, m.workerFlags = web.URL, append(m.workerFlags, "--data-root", web.URL)
	m.startCluster()
	return m
}

// job returns the cell's job file, without a sink. Its source is a dummy, which the input on the command line
// replaces.
func (c cell) job() string {
	stage := matrixSteps[c.step].stage
	if c.input == "list" {
		// A list's values reach the program as arguments, so use echo instead of cat.
		stage = strings.NewReplacer("cat", "echo", "input_format: json, ", "").Replace(stage)
		stage = strings.Replace(stage, "FROM input", `FROM (SELECT ("1"->>$$id$$)::BIGINT AS id, "1"->>$$k$$ AS k FROM input)`, 1)
	}
	return fmt.Sprintf("source: {files: [none]}\nstages: [{%s}]\n", stage)
}

// flags returns the start of the cell's command line.
func (c cell) flags() []string {
	args := append(slices.Clone(matrixModes[c.mode]), "job.yaml")
	if c.isEndless() {
		args = append(args, "--dry-run")
	} else if c.input == "topic" && c.mode != "incremental" {
		args = append(args, "--until=now")
	}
	if c.mode == "follow" && c.step == "group" {
		args = append(args, "--results=final")
	}
	return args
}

func (m *matrix) try(t *testing.T, c cell) {
	dir := m.newFolder()
	defer os.RemoveAll(dir)
	writeFile(filepath.Join(dir, "job.yaml"), c.job())
	output, read := matrixOutputs[c.output](m, filepath.Base(dir))
	line := command{Dir: dir, Args: slices.Concat(c.flags(), output, matrixInputs[c.input](m))}
	if c.input == "pipe" {
		line.Stdin = strings.Join(matrixLines, "\n") + "\n"
	}
	o, refusals := m.readyShell().run(line), c.refusals()
	result, want := "right rows", matrixSteps[c.step].want
	if o.Status != 0 || len(refusals) > 0 {
		at := slices.IndexFunc(refusals, func(r refusal) bool { return regexp.MustCompile(r.message).MatchString(o.Stderr) })
		if o.Status <= 0 || at < 0 {
			t.Fatalf("millrace %q\nstatus %d: %s\nthe allowed refusals are %q", line.Args, o.Status, o.Stderr, refusals)
		}
		result, want = "refused: "+refusals[at].reason, ""
	}
	rows, err := read(o)
	var got []string
	for _, r := range rows {
		got = append(got, fmt.Sprint(r["id"], r["k"]))
	}
	if slices.Sort(got); strings.Join(got, " ") != want {
		t.Fatalf("millrace %q\ngot %v (error: %v), want %q\n%s", line.Args, rows, err, want, o.Stderr)
	}
	m.counts.add(result)
}

// webhook starts an HTTP server that receives the job's alerts. It adds the server to the job file, because no
// flag can name a webhook.
func (m *matrix) webhook(name string) ([]string, reader) {
	bodies := make(chan string, 100)
	server := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { bodies <- string(must.Get(io.ReadAll(r.Body))) }))
	job := filepath.Join(m.root, name, "job.yaml")
	writeFile(job, string(must.Get(os.ReadFile(job)))+fmt.Sprintf("sink: {webhook: {url: %q, key: [id, k]}}", server.URL))
	return nil, func(o outcome) (rows []seenRow, err error) {
		server.Close()
		text := o.Stdout // --dry-run prints the alerts
		for len(bodies) > 0 {
			text += strings.TrimSpace(<-bodies) + "\n"
		}
		alerts, err := parseRows(text)
		for _, alert := range alerts {
			if r, _ := alert["row"].(map[string]any); alert["status"] == "firing" {
				rows = append(rows, r)
			}
		}
		return rows, err
	}
}

func (m *matrix) createTopic(name string) {
	must.Get(kadm.NewClient(m.kafka).CreateTopic(m.t.Context(), 1, 1, nil, name))
}

func (m *matrix) produce(topic string, messages ...string) {
	for _, message := range messages {
		must.Do(m.kafka.ProduceSync(m.t.Context(), &kgo.Record{Topic: topic, Value: []byte(message)}).FirstErr())
	}
}

// consume returns a topic's committed messages. It first produces a sentinel message, to know where the messages
// end.
func (m *matrix) consume(topic string) ([]seenRow, error) {
	const last = "the end"
	m.produce(topic, last)
	client := must.Get(kgo.NewClient(kgo.SeedBrokers(m.broker), kgo.ConsumeTopics(topic), kgo.FetchIsolationLevel(kgo.ReadCommitted()), kgo.DisableFetchSessions()))
	defer client.Close()
	ctx, cancel := context.WithTimeout(m.t.Context(), patience)
	defer cancel()
	for lines := ""; ctx.Err() == nil; {
		for _, message := range client.PollFetches(ctx).Records() {
			if string(message.Value) == last {
				return parseRows(lines)
			}
			lines += string(message.Value) + "\n"
		}
	}
	return nil, ctx.Err()
}
