//go:build linux && cgo

package modeltest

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

// This file tests every combination of an input, a step, an output and a mode. Each such cell must either produce the
// expected rows, or be refused with one of the errors in unsupportedCombinations and write nothing. To add a feature,
// add an entry to matrixInputs, matrixSteps, matrixOutputs or matrixModes. Without -all-cells, only a sample runs.

var runWholeMatrix = flag.Bool("all-cells", false, "run the whole matrix, and not a sample")

// unsupportedCombination describes unsupported combinations (cells) of input, step, output and mode, and the error with
// which they are refused.
type unsupportedCombination struct {
	cellPattern  string // a regular expression for "input step output mode"
	errorPattern string // a regular expression
	reason       string
}

// unsupportedCombinations lists all combinations that Millrace doesn't support. If a combination matches any entries,
// it must be refused with the message of one of those entries. Every other combination must give the right rows.
var unsupportedCombinations = []unsupportedCombination{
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
	matrixInputSQL  = "FROM (VALUES (1, 'a'), (2, 'b'), (3, 'a'), (4, 'c')) AS t(id, k)"
	matrixInputRows = "1a 2b 3a 4c"
)

var matrixInputJSONLines = []string{`{"id":1,"k":"a"}`, `{"id":2,"k":"b"}`, `{"id":3,"k":"a"}`, `{"id":4,"k":"c"}`}

// matrixInputs return the command-line arguments that name each kind of input.
var matrixInputs = map[string]func(*matrixFixture) []string{
	"csv":        func(m *matrixFixture) []string { return []string{m.rootDir + "/in/a.csv"} },
	"parquet":    func(m *matrixFixture) []string { return []string{m.rootDir + "/in/a.parquet"} },
	"partitions": func(m *matrixFixture) []string { return []string{m.rootDir + "/in/by-k"} },
	"bucket":     func(m *matrixFixture) []string { return []string{m.bucket.URL("in/*.parquet")} },
	"url":        func(m *matrixFixture) []string { return []string{m.webServerURL + "/a.csv"} },
	"pipe":       func(*matrixFixture) []string { return []string{"-"} },
	"list":       func(*matrixFixture) []string { return append([]string{":::"}, matrixInputJSONLines...) },
	"topic":      func(m *matrixFixture) []string { return []string{"kafka://" + m.kafkaAddress + "/in"} },
}

// matrixSteps are stages of a job file, each with its expected result. Every stage outputs the columns id and k.
var matrixSteps = map[string]struct{ stage, want string }{
	"filter":  {"sql: 'SELECT id, k FROM input WHERE id > 1'", "2b 3a 4c"},
	"group":   {"sql: 'SELECT sum(id)::BIGINT AS id, k FROM input GROUP BY k'", "2b 4a 4c"},
	"top":     {"sql: 'SELECT id, k FROM input ORDER BY id DESC LIMIT 2'", "3a 4c"},
	"program": {"command: cat, command_options: {input_format: json, output_format: json}, " + matrixColumns, matrixInputRows},
	"python":  {"python: '../in/f.py:f', " + matrixColumns, "2a 4b 6a 8c"},
}

const matrixColumns = "columns: 'id BIGINT, k VARCHAR'"

const matrixPythonSource = `import json
def f(r):
    r = json.loads(r) if isinstance(r, str) else r
    return {"id": 2 * int(r["id"]), "k": r["k"]}
`

// readOutputFunc returns the rows that a command has written.
type readOutputFunc func(commandResult) ([]observedRow, error)

// matrixOutputs prepare each kind of output, and return its flags and a function that reads it.
var matrixOutputs = map[string]func(m *matrixFixture, name string) ([]string, readOutputFunc){
	"stdout": func(*matrixFixture, string) ([]string, readOutputFunc) {
		return []string{"--output-format=json"}, func(o commandResult) ([]observedRow, error) { return parseRows(o.Stdout) }
	},
	"file": func(m *matrixFixture, name string) ([]string, readOutputFunc) {
		path := filepath.Join(m.rootDir, name, "a.parquet")
		return []string{"-o", path}, func(commandResult) ([]observedRow, error) {
			return m.callPythonTool("read", []string{path}, "parquet")
		}
	},
	"folder": func(m *matrixFixture, name string) ([]string, readOutputFunc) {
		return outputFlagsAndReader(m.newDiskFolder(name), "--output-format=csv.gz")
	},
	"bucket": func(m *matrixFixture, name string) ([]string, readOutputFunc) {
		return outputFlagsAndReader(m.newBucketFolder(m.bucket, name), "--output-format=parquet", "--partition-by=k")
	},
	"table": func(m *matrixFixture, name string) ([]string, readOutputFunc) {
		return outputFlagsAndReader(&postgresTable{conn: m.postgresConn, address: m.postgresAddress, name: name})
	},
	"topic": func(m *matrixFixture, name string) ([]string, readOutputFunc) {
		m.createTopic(name)
		return []string{"-o", "kafka://" + m.kafkaAddress + "/" + name + "?key=k"},
			func(commandResult) ([]observedRow, error) { return m.consumeCommittedRows(name) }
	},
	"webhook": (*matrixFixture).startWebhookReceiver,
}

func outputFlagsAndReader(d destination, flags ...string) ([]string, readOutputFunc) {
	return append(flags, "-o", d.outputLocation()), func(commandResult) ([]observedRow, error) {
		rows, _, err := d.readRows()
		return rows, err
	}
}

var matrixModes = map[string][]string{
	"run":         {"run"},
	"submit":      {"submit", "--wait"},
	"follow":      {"run", "--follow"},
	"incremental": {"run", "--incremental", "--store=store", "--key=k"},
}

// matrixCell is one combination of input, step, output and mode in the test matrix.
type matrixCell struct{ input, step, output, mode string }

func (c matrixCell) dimensionValues() []string { return []string{c.input, c.step, c.output, c.mode} }
func (c matrixCell) String() string            { return strings.Join(c.dimensionValues(), " ") }

// isUnbounded reports whether the cell's job is a stream that never ends by itself. Such a job is tested as a dry
// run. A dry run doesn't write to some outputs, so those outputs are tested with a stream from a pipe.
func (c matrixCell) isUnbounded() bool { return c.mode == "follow" && c.input != "pipe" }

func (c matrixCell) expectedRefusals() []unsupportedCombination {
	return slices.DeleteFunc(slices.Clone(unsupportedCombinations), func(r unsupportedCombination) bool {
		return !regexp.MustCompile(r.cellPattern).MatchString(c.String())
	})
}

func allMatrixCells() (all []matrixCell) {
	for _, input := range slices.Sorted(maps.Keys(matrixInputs)) {
		for _, step := range slices.Sorted(maps.Keys(matrixSteps)) {
			for _, output := range slices.Sorted(maps.Keys(matrixOutputs)) {
				for _, mode := range slices.Sorted(maps.Keys(matrixModes)) {
					if c := (matrixCell{input, step, output, mode}); !c.isUnbounded() || output == "stdout" || output == "webhook" {
						all = append(all, c)
					}
				}
			}
		}
	}
	return all
}

// coveringSample returns a small subset of the cells. Its supported cells cover each input, step and mode, and each
// output both on one machine and on a cluster. It also has one cell for each allowed refusal.
func coveringSample(all []matrixCell) []matrixCell {
	rand.New(rand.NewPCG(1, 1)).Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
	covered := map[string]bool{}
	return slices.DeleteFunc(all, func(c matrixCell) bool {
		covers, refusals := []string{c.input, c.step, c.mode, fmt.Sprint(c.output, c.mode == "submit")}, c.expectedRefusals()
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

func TestMatrix_EachCombinationWorksOrIsRefused(t *testing.T) {
	longtest.Skip(t)
	t.Parallel()
	m, chosen := newMatrixFixture(t), allMatrixCells()
	if !*runWholeMatrix {
		chosen = coveringSample(chosen)
	}

	ran := 0
	for _, c := range chosen {
		t.Run(c.String(), func(t *testing.T) { ran++; m.checkCell(t, c) })
	}

	// Every listed refusal must still occur, unless -run has selected only some cells.
	for _, r := range unsupportedCombinations {
		if ran == len(chosen) && m.outcomeCounts.counts["refused: "+r.reason] == 0 {
			t.Errorf("no cell was refused because %s: delete the entry", r.reason)
		}
	}
}

// matrixFixture holds the servers and the input data that all cells of the test matrix share.
type matrixFixture struct {
	*testEnvironment
	outcomeCounts                               *outcomeCounter
	bucket                                      *storetest.Bucket
	postgresConn                                *pgx.Conn
	kafka                                       *kgo.Client
	postgresAddress, kafkaAddress, webServerURL string
}

func newMatrixFixture(t *testing.T) *matrixFixture {
	m := &matrixFixture{
		testEnvironment: newTestEnvironment(t), outcomeCounts: newOutcomeCounter(t), kafkaAddress: startServer(t, testservers.StartKafka),
	}
	m.startPython()
	m.bucket = m.startBucket()
	m.postgresConn, m.postgresAddress = m.startPostgres()
	m.kafka = must.Get(kgo.NewClient(kgo.SeedBrokers(m.kafkaAddress), kgo.MetadataMinAge(10*time.Millisecond)))
	t.Cleanup(m.kafka.Close)

	in := filepath.Join(m.rootDir, "in")
	writeFile(in+"/f.py", matrixPythonSource)
	must.Get(m.callPythonTool("write_duckdb", matrixInputSQL, in, "a.csv", "csv", "", []string{}))
	must.Get(m.callPythonTool("write_duckdb", matrixInputSQL, in, "a.parquet", "parquet", "snappy", []string{}))
	must.Get(m.callPythonTool("write_duckdb", matrixInputSQL, in+"/by-k", "a.csv", "csv", "", []string{"k"}))
	m.bucket.PutFile("in/a.parquet", in+"/a.parquet")
	m.createTopic("in")
	m.produceMessages("in", matrixInputJSONLines...)
	web := httptest.NewServer(http.FileServer(http.Dir(in)))
	t.Cleanup(web.Close)
	m.webServerURL, m.workerFlags = web.URL, append(m.workerFlags, "--data-root", web.URL)

	m.startCluster()
	return m
}

// jobFileYAML returns the cell's job file, without a sink. Its source is a dummy, which the input on the command line
// replaces.
func (c matrixCell) jobFileYAML() string {
	stage := matrixSteps[c.step].stage
	if c.input == "list" {
		// A list's values reach the program as arguments, so use echo instead of cat.
		stage = strings.NewReplacer("cat", "echo", "input_format: json, ", "").Replace(stage)
		stage = strings.Replace(stage, "FROM input", `FROM (SELECT ("1"->>$$id$$)::BIGINT AS id, "1"->>$$k$$ AS k FROM input)`, 1)
	}
	return fmt.Sprintf("source: {files: [none]}\nstages: [{%s}]\n", stage)
}

// leadingArgs returns the start of the cell's command line.
func (c matrixCell) leadingArgs() []string {
	args := append(slices.Clone(matrixModes[c.mode]), "job.yaml")
	if c.isUnbounded() {
		args = append(args, "--dry-run")
	} else if c.input == "topic" && c.mode != "incremental" {
		args = append(args, "--until=now")
	}
	if c.mode == "follow" && c.step == "group" {
		args = append(args, "--results=final")
	}
	return args
}

// checkCell runs a cell's job, and checks that it writes the expected rows or is refused as listed.
func (m *matrixFixture) checkCell(t *testing.T, c matrixCell) {
	dir := m.newFolder()
	defer os.RemoveAll(dir)
	writeFile(filepath.Join(dir, "job.yaml"), c.jobFileYAML())
	output, read := matrixOutputs[c.output](m, filepath.Base(dir))
	line := commandRequest{Dir: dir, Args: slices.Concat(c.leadingArgs(), output, matrixInputs[c.input](m))}
	if c.input == "pipe" {
		line.Stdin = strings.Join(matrixInputJSONLines, "\n") + "\n"
	}

	o, refusals := m.ensureShell().runCommand(line), c.expectedRefusals()
	result, want := "right rows", matrixSteps[c.step].want
	if o.Status != 0 || len(refusals) > 0 {
		at := slices.IndexFunc(refusals, func(r unsupportedCombination) bool {
			return regexp.MustCompile(r.errorPattern).MatchString(o.Stderr)
		})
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
	m.outcomeCounts.increment(result)
}

// startWebhookReceiver starts an HTTP server that receives the job's alerts. It adds the server to the job file,
// because no flag can name a webhook.
func (m *matrixFixture) startWebhookReceiver(name string) ([]string, readOutputFunc) {
	bodies := make(chan string, 100)
	server := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		bodies <- string(must.Get(io.ReadAll(r.Body)))
	}))
	job := filepath.Join(m.rootDir, name, "job.yaml")
	writeFile(job, string(must.Get(os.ReadFile(job)))+fmt.Sprintf("sink: {webhook: {url: %q, key: [id, k]}}", server.URL))

	return nil, func(o commandResult) (rows []observedRow, err error) {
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

func (m *matrixFixture) createTopic(name string) {
	must.Get(kadm.NewClient(m.kafka).CreateTopic(m.t.Context(), 1, 1, nil, name))
}

func (m *matrixFixture) produceMessages(topic string, messages ...string) {
	for _, message := range messages {
		must.Do(m.kafka.ProduceSync(m.t.Context(), &kgo.Record{Topic: topic, Value: []byte(message)}).FirstErr())
	}
}

// consumeCommittedRows returns a topic's committed messages. It first produces a sentinel message, to know where the
// messages end.
func (m *matrixFixture) consumeCommittedRows(topic string) ([]observedRow, error) {
	const last = "the end"
	m.produceMessages(topic, last)
	client := must.Get(kgo.NewClient(kgo.SeedBrokers(m.kafkaAddress), kgo.ConsumeTopics(topic),
		kgo.FetchIsolationLevel(kgo.ReadCommitted()), kgo.DisableFetchSessions()))
	defer client.Close()
	ctx, cancel := context.WithTimeout(m.t.Context(), commandTimeout)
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
