//go:build linux && cgo

package modeltest

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"math/big"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"

	"pgregory.net/rapid"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/must"
)

// streamQuery is a query whose rows each have the column key, which identifies the row, and stand for as many records
// as their column n says, or for one record.
type streamQuery struct {
	sql, key      string
	hasWindows    bool
	readsAnyField bool
}

var streamQueries = []streamQuery{
	{sql: "FROM input", key: "id", readsAnyField: true},
	{sql: "FROM input WHERE price > 0", key: "id", readsAnyField: true},
	{sql: "SELECT id, price * 2 AS twice FROM input", key: "id"},
	{sql: "SELECT shop, count(*) AS n, sum(price) AS total, max(price) AS top FROM input GROUP BY shop", key: "shop"},
	{
		sql: "SELECT time_bucket(INTERVAL '1 minute', ts) AS minute, count(*) AS n, sum(price) AS total FROM input GROUP BY ALL",
		key: "minute", hasWindows: true,
	},
}

func TestStreams_AppendedRecordsMatchBatchJob(t *testing.T) {
	runStreamSequences(t, (*streamSequence).appendFromProducers)
}

func TestStreams_RotatedFilesMatchBatchJob(t *testing.T) {
	runStreamSequences(t, (*streamSequence).writeRotatingLog)
}

func runStreamSequences(t *testing.T, send func(*streamSequence)) {
	checkInParallel(t, func(env *testEnvironment, counts *outcomeCounter) func(*rapid.T, string) {
		env.startCluster()
		client := must.Get(api.Dial(env.coordinatorAddress))
		env.t.Cleanup(func() { client.Close() })
		return func(t *rapid.T, dir string) {
			ctx, cancel := context.WithTimeout(api.WithRetryTimeout(t.Context(), api.RetryForever), commandTimeout)
			defer cancel()
			s := &streamSequence{T: t, ctx: ctx, env: env, client: client, dir: dir, rows: map[string]streamRow{}}
			s.query = rapid.SampledFrom(streamQueries).Draw(t, "query")
			s.format = rapid.SampledFrom([]string{"json", "json", "csv"}).Draw(t, "format")
			s.records, s.hasConflict = generateStreamRecords(t, s.format == "csv")
			send(s)
			counts.increment(s.format, s.check())
		}
	})
}

type streamRow map[string]any

// streamSequence sends records to one stream in random pieces, and collects its results.
type streamSequence struct {
	*rapid.T
	ctx         context.Context
	env         *testEnvironment
	client      *api.Client
	dir, format string
	query       streamQuery
	records     []streamRecord
	hasConflict bool
	isAppended  bool // the source can't be read again

	jobID     string
	sentCount int
	hasEnded  chan struct{} // closed when the job has ended, and all its results are in rows

	mu       sync.Mutex
	rows     map[string]streamRow // the latest row of each key
	repeated []string             // the keys of records that have two rows
}

// start submits the stream, and collects its results in the background.
func (s *streamSequence) start(source string) {
	follow := "{}"
	if s.query.hasWindows {
		follow = "{results: changes}"
	}
	jobFile := fmt.Sprintf("{source: %s, follow: %s, stages: [{sql: %q}], sink: {format: json}}", source, follow, s.query.sql)
	s.Logf("submit %s", jobFile)
	s.jobID = must.Get(s.client.Submit(s.ctx, must.Get(jobspec.ParseJob([]byte(jobFile), "job.yaml")), "")).GetId()
	s.Cleanup(func() { s.client.Cancel(context.Background(), s.jobID, "") })

	s.hasEnded = make(chan struct{})
	go func() {
		defer close(s.hasEnded)
		for commit := range s.client.Follow(s.ctx, s.jobID, nil, api.AllowPartial()) {
			s.mu.Lock()
			for _, row := range s.decodeRows(string(commit.Data)) {
				key := fmt.Sprint(row[s.query.key])
				if s.rows[key] != nil && row["n"] == nil {
					s.repeated = append(s.repeated, key)
				}
				s.rows[key] = row
			}
			s.mu.Unlock()
		}
	}()
}

// columns returns the names of all fields.
func (s *streamSequence) columns() []string {
	names := map[string]any{}
	for _, record := range s.records {
		maps.Copy(names, record.fields)
	}
	return slices.Sorted(maps.Keys(names))
}

func (s *streamSequence) drawEncoding() recordEncoding {
	if s.format == "json" {
		return recordEncoding{prefix: rapid.SampledFrom([]string{"", "", "\ufeff", "\n"}).Draw(s.T, "prefix")}
	}
	return recordEncoding{prefix: rapid.SampledFrom([]string{"", "\ufeff"}).Draw(s.T, "prefix"), columns: s.columns()}
}

// takePiece returns the next few records. The first piece usually has just one.
func (s *streamSequence) takePiece() []streamRecord {
	size := rapid.IntRange(1, 6).Draw(s.T, "piece")
	if s.sentCount == 0 && size < 5 {
		size = 1
	}
	piece := s.records[s.sentCount:min(s.sentCount+size, len(s.records))]
	s.sentCount += len(piece)
	return piece
}

// disturb runs between two pieces. It may let the stream catch up, and may kill the worker or the whole cluster.
func (s *streamSequence) disturb() {
	if rapid.IntRange(0, 2).Draw(s.T, "hurry") < 2 {
		s.awaitSentRecords()
	}
	switch rapid.IntRange(0, 9).Draw(s.T, "restart") {
	case 8:
		s.env.restartWorker()
	case 9:
		s.env.restartCluster()
	}
}

func (s *streamSequence) appendFromProducers() {
	s.isAppended = true
	source := "{stdin: true}"
	if s.format == "csv" {
		source = "{stdin: true, format: csv}"
	}
	s.start(source)

	var producer *api.Producer
	for s.sentCount < len(s.records) {
		name := rapid.SampledFrom([]string{"a", "b", "c"}).Draw(s.T, "producer")
		producer = must.Get(s.client.Producer(s.ctx, s.jobID, name))
		encoding := s.drawEncoding()
		text := encoding.encode(s.takePiece())
		if producer.Position() == 0 {
			text = encoding.begin() + text
		}
		s.Logf("%s appends %q", name, text)
		if err := producer.Append(s.ctx, []byte(text), producer.Position()+1); err != nil {
			s.Fatalf("the append has failed: %v", err)
		}
		s.disturb()
	}
	if err := producer.EndInput(s.ctx); err != nil {
		s.Fatalf("ending the input has failed: %v", err)
	}
}

// writeRotatingLog writes the records to a log, and rotates it by renaming or by copying and truncating, while the
// worker is running or dead. The stream follows only the log's current name.
func (s *streamSequence) writeRotatingLog() {
	path := filepath.Join(s.dir, "app."+s.format)
	var encoding recordEncoding
	write := func(text string) {
		s.Logf("the log gets %q", text)
		file := must.Get(os.OpenFile(path, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644))
		defer file.Close()
		must.Get(file.WriteString(text))
	}
	beginFile := func() {
		encoding = s.drawEncoding()
		if s.format == "csv" {
			encoding.columns = rapid.Permutation(encoding.columns).Draw(s.T, "columns")
		}
		write(encoding.begin() + encoding.encode(s.takePiece()))
	}

	beginFile()
	s.start(fmt.Sprintf("{files: [%q]}", path))
	for rotations := 0; s.sentCount < len(s.records); {
		rotation := rapid.SampledFrom([]string{"none", "rename", "copytruncate"}).Draw(s.T, "rotation")
		if rotation == "none" {
			write(encoding.encode(s.takePiece()))
			s.disturb()
			continue
		}

		s.awaitSentRecords() // a stream can look only for a file that it has seen
		isWorkerDead := rapid.Bool().Draw(s.T, "dead worker")
		if isWorkerDead {
			s.env.worker.killAndWait()
		}
		write(encoding.encode(s.takePiece()))
		rotations++
		if rotated := fmt.Sprint(path, ".", rotations); rotation == "rename" {
			must.Do(os.Rename(path, rotated))
		} else {
			writeFile(rotated, string(must.Get(os.ReadFile(path))))
			must.Do(os.Truncate(path, 0))
		}
		beginFile()
		if isWorkerDead {
			s.env.restartWorker()
		}
	}
	s.awaitSentRecords()
	s.client.Cancel(s.ctx, s.jobID, "") // the job may have failed, which check looks at
}

var recordID = regexp.MustCompile(`\br\d{3}\b`)

// deadLetterIDs returns the ID of the record in each dead letter.
func (s *streamSequence) deadLetterIDs() (ids []string) {
	for letter, err := range s.client.DeadLetters(s.ctx, s.jobID) {
		if err != nil {
			s.Fatalf("reading the dead letters has failed: %v", err)
		}
		id := recordID.FindString(letter.GetRecord())
		if id == "" {
			s.Fatalf("a dead letter holds no record: %v", letter)
		}
		ids = append(ids, id)
	}
	return ids
}

// countRecordsInRows returns how many records the rows stand for.
func (s *streamSequence) countRecordsInRows() (count int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, row := range s.rows {
		n := 1
		fmt.Sscan(fmt.Sprint(row["n"]), &n)
		count += n
	}
	return count
}

// awaitSentRecords waits until each record that was sent is in a row or a dead letter, or until the job has ended.
func (s *streamSequence) awaitSentRecords() {
	isSettled := func() bool {
		select {
		case <-s.hasEnded:
			return true
		default:
			return s.countRecordsInRows()+len(s.deadLetterIDs()) >= s.sentCount
		}
	}
	if !harness.Eventually(commandTimeout/2, isSettled) {
		s.Fatalf("of %d records, %d are in rows, and %q are dead letters: %v",
			s.sentCount, s.countRecordsInRows(), s.deadLetterIDs(), must.Get(s.client.Get(s.ctx, s.jobID)))
	}
}

// check waits for the job's end, compares its rows with those of a batch job, and returns the kind of outcome.
func (s *streamSequence) check() (outcome string) {
	<-s.hasEnded
	job := must.Get(s.client.Get(s.ctx, s.jobID))
	if len(s.repeated) > 0 {
		s.Fatalf("the records %q have two rows", s.repeated)
	}
	mayConflict := s.hasConflict && s.query.readsAnyField
	dead := s.deadLetterIDs()
	processed := slices.DeleteFunc(slices.Clone(s.records), func(r streamRecord) bool { return slices.Contains(dead, r.id) })

	switch {
	case job.GetState() == pb.JobState_JOB_STATE_FAILED:
		outcome = "stopped before a record"
		if !mayConflict || s.isAppended || !strings.Contains(job.String(), "types") {
			s.Fatalf("the job has failed: %v", job)
		}
		processed = slices.DeleteFunc(processed, func(r streamRecord) bool { return s.rows[strconv.Quote(r.id)] == nil })
	case len(dead) > 0:
		outcome = "dead letters"
		if job.GetState() == pb.JobState_JOB_STATE_DONE || !(mayConflict || s.query.hasWindows) {
			s.Fatalf("the records %q are dead letters: %v", dead, job)
		}
		if len(processed)+len(dead) != len(s.records) {
			s.Fatalf("a record has two dead letters: %q", dead)
		}
	default:
		outcome = "every record processed"
		if job.GetState() == pb.JobState_JOB_STATE_PARTIAL {
			s.Fatalf("the job is partial without a dead letter: %v", job)
		}
	}

	if got, want := fmt.Sprint(s.rows), fmt.Sprint(s.runBatchJob(processed)); got != want {
		s.Fatalf("with the dead letters %q, the rows are\n%s\nbut a batch job gives\n%s", dead, got, want)
	}
	return outcome
}

// runBatchJob runs the query over one clean file with the given records.
func (s *streamSequence) runBatchJob(records []streamRecord) map[string]streamRow {
	rows := map[string]streamRow{}
	if len(records) == 0 {
		return rows
	}
	var encoding recordEncoding
	if s.format == "csv" {
		encoding.columns = s.columns()
	}
	dir := s.env.newFolder()
	writeFile(filepath.Join(dir, "all."+s.format), encoding.begin()+encoding.encode(records))
	result := s.env.ensureShell().runCommand(commandRequest{Dir: dir, Args: []string{"run", s.query.sql, "all." + s.format, "--output-format=json"}})
	if result.Status != 0 {
		s.Fatalf("the batch job has failed: %s", result.Stderr)
	}
	for _, row := range s.decodeRows(result.Stdout) {
		rows[fmt.Sprint(row[s.query.key])] = row
	}
	return rows
}

// decodeRows decodes JSON lines in such a way that a null equals a missing field, and 2 equals 2.0.
func (s *streamSequence) decodeRows(lines string) (rows []streamRow) {
	decoder := json.NewDecoder(strings.NewReader(lines))
	decoder.UseNumber()
	for decoder.More() {
		var row map[string]any
		must.Do(decoder.Decode(&row))
		// A CSV column that mixes huge integers with fractions is text if the sample shows both, and otherwise becomes a
		// DECIMAL, in a batch job too. Either way, the values must be exact.
		if serial, isText := row["serial"].(string); isText && s.format == "csv" {
			row["serial"] = json.Number(serial)
		}
		rows = append(rows, normalizeJSON(row).(map[string]any))
	}
	return rows
}

// normalizeJSON deletes null fields, replaces numbers with exact fractions, and quotes strings.
func normalizeJSON(value any) any {
	switch v := value.(type) {
	case string:
		return strconv.Quote(v)
	case json.Number:
		number, _ := new(big.Rat).SetString(v.String())
		return number.RatString()
	case []any:
		for i := range v {
			v[i] = normalizeJSON(v[i])
		}
	case map[string]any:
		maps.DeleteFunc(v, func(_ string, field any) bool { return field == nil })
		for name := range v {
			v[name] = normalizeJSON(v[name])
		}
	}
	return value
}
