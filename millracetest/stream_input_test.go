//go:build cgo

package millracetest_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/millracetest"
)

// appendAs makes one call in a producer's name.
func (j *appendedJob) appendAs(name, data string) {
	j.t.Helper()
	producer := must.Get(j.client.Producer(j.t.Context(), j.id, name))
	must.OK(j.t, producer.Append(j.t.Context(), []byte(data), producer.Position()+1))
}

// waitForNote waits until the job has a note of a kind, and fails if the job ends first.
func (j *appendedJob) waitForNote(kind *note.Kind) {
	j.t.Helper()
	for job, err := range j.client.Watch(j.t.Context(), j.id) {
		must.OK(j.t, err)
		if kind.FindIn(job.GetNotes()) != nil {
			return
		}
		if api.Ended(job.GetState()) || job.GetState() == pb.JobState_JOB_STATE_RUNNING {
			j.t.Fatalf("the job is %v instead of waiting: %v", job.GetState(), job.GetFailure())
		}
	}
}

func (j *appendedJob) deadRecords() (records []string) {
	for letter, err := range j.client.DeadLetters(j.t.Context(), j.id) {
		must.OK(j.t, err)
		records = append(records, letter.GetRecord())
	}
	return records
}

// wantOutcome ends the input, and checks all rows and dead letters. The rows are CSV without a header.
func (j *appendedJob) wantOutcome(rows string, dead ...string) {
	j.t.Helper()
	must.OK(j.t, j.producer.EndInput(j.t.Context()))
	var got []string
	for commit, err := range j.client.Follow(j.t.Context(), j.id, nil, api.AllowPartial()) {
		must.OK(j.t, err)
		got = append(got, strings.Split(strings.TrimSpace(string(commit.Data)), "\n")[1:]...)
	}
	if strings.Join(got, " ") != rows {
		j.t.Errorf("got the rows %q, want %q", got, rows)
	}
	if got := j.deadRecords(); !slices.Equal(slices.Sorted(slices.Values(got)), slices.Sorted(slices.Values(dead))) {
		j.t.Errorf("got the dead letters %q, want %q", got, dead)
	}
}

// submitQuery submits a stream that writes CSV. The source's options are in the text format of protobuf.
func submitQuery(t *testing.T, cluster *millracetest.Cluster, query, source string, options ...string) *appendedJob {
	spec := parseSpec(`source {stdin: true ` + source + `} follow {} sink {format: FORMAT_CSV} ` + strings.Join(options, " "))
	spec.Stages = []*pb.Stage{{Processor: &pb.Stage_Sql{Sql: query}}}
	id := must.Get(cluster.Client.Submit(t.Context(), spec, "")).GetId()
	return &appendedJob{t: t, client: cluster.Client, id: id, producer: must.Get(cluster.Client.Producer(t.Context(), id, "test"))}
}

func TestStream_FirstLineDoesNotDecideFormat(t *testing.T) {
	const named, records = "SELECT a FROM input", "{\"a\":1}\n{\"a\":2}\n"
	cases := map[string]struct {
		query, source, first, rest string
		dead                       []string
	}{
		"plain text":         {named, "", "starting up\n", records, []string{"starting up"}},
		"text with a comma":  {named, "", "starting up, version\nready, now\n", records, []string{"starting up, version", "ready, now"}},
		"declared types":     {"FROM input", `types: "a BIGINT"`, "starting up\n", records, []string{"starting up"}},
		"declared JSON":      {named, "format: FORMAT_JSON", "starting up\n", records, []string{"starting up"}},
		"broken JSON":        {named, "", "{\"a\":\n", records, []string{`{"a":`}},
		"a bracket":          {named, "", "[info] up\n", records, []string{"[info] up"}},
		"a blank line":       {"FROM input", "", "\n", records, nil},
		"an empty object":    {"FROM input WHERE a > 0", "", "{}\n", records, nil},
		"a header alone":     {named, "", "a,b\n", "1,x\n2,y\n", nil},
		"a blank before CSV": {named, "", " \n", "a,b\n1,x\n2,y\n", nil},
		"text before CSV":    {named, "", "starting up\n", "a,b\n1,x\n2,y\n", []string{"starting up"}},
	}

	// A worker takes a second to report that it waits, so start all streams first.
	clusters, waiting := map[string]*millracetest.Cluster{}, map[string]*appendedJob{}
	for name, c := range cases {
		clusters[name] = startCluster(t, millracetest.Config{SQL: true})
		waiting[name] = submitQuery(t, clusters[name], c.query, c.source)
		waiting[name].appendAs("p", c.first)
	}
	for name, c := range cases {
		t.Run(name, func(t *testing.T) {
			cluster, apart := clusters[name], waiting[name]
			apart.t = t
			apart.waitForNote(note.WaitingForFormat)
			apart.appendAs("p", c.rest)
			apart.wantOutcome("1 2", c.dead...)

			together := submitQuery(t, cluster, c.query, c.source)
			together.appendAs("p", c.first+c.rest)
			together.wantOutcome("1 2", c.dead...)
		})
	}
}

func TestStream_PlainTextStartsQueryOverLines(t *testing.T) {
	job := submitQuery(t, startCluster(t, millracetest.Config{SQL: true}), "SELECT length(line) AS n FROM input WHERE n > 0", "")
	job.appendAs("p", "starting up\n")
	job.wantCommit("n 11")
	job.appendAs("p", "{\"a\":1}\n")
	job.wantOutcome("11 7")
}

func TestAppend_PartOfRecordIsNoRow(t *testing.T) {
	const json, csv = `format: FORMAT_JSON types: "id BIGINT"`, "format: FORMAT_CSV"
	const order = "{\n \"id\": 2,\n \"parts\": [\n  {\"id\": 99}\n ]\n}"
	type call struct{ producer, data string }
	eachLine := func(text string) (calls []call) {
		for line := range strings.Lines(text) {
			calls = append(calls, call{"a", line})
		}
		return calls
	}
	for name, c := range map[string]struct {
		source string
		calls  []call
		rows   string
		dead   []string
	}{
		"indented JSON":       {json, []call{{"a", "{\"id\":1}\n"}, {"a", order + "\n{\"id\":3}\n"}}, "1 3", []string{order}},
		"indented JSON first": {"", []call{{"a", order + "\n"}, {"b", "{\"id\":3}\n"}}, "3", []string{order}},
		"JSON in two calls": {
			json, []call{{"a", "{\"id\":1}\n{\"parts\": [\n{\"id\":98},\n"}, {"b", "{\"id\":3}\n"}, {"a", "  {\"id\":99}\n]}\n"}},
			"1 3", []string{"{\"parts\": [\n{\"id\":98},", "  {\"id\":99}\n]}"},
		},
		"an open quote": {
			csv, []call{{"a", "id,s\n1,x\n2,\"open\n"}, {"b", "3,y\n4,\"z\"\n"}, {"a", "99,closed\"\n5,x\n"}, {"a", "6,\"two\nlines\"\n"}},
			"1 3 4 5 6", []string{"2,\"open", "99,closed\""},
		},
		"a quote that stays open": {
			csv, []call{{"a", "id,s\n1,x\n"}, {"a", "2,\"open\n"}, {"a", "3,x\n4,\"y\"\n"}}, "1 3 4", []string{"2,\"open"},
		},
		"JSON in three calls": {
			json, []call{{"a", "{\"id\":2,\"parts\":[\n"}, {"a", "{\"id\":99}\n"}, {"b", "{\"id\":1}\n"}, {"a", "]}\n{\"id\":3}\n"}},
			"1 3", []string{`{"id":2,"parts":[`, `{"id":99}`, "]}"},
		},
		"JSON that is open after an object": {
			json, []call{{"a", "{\"id\":1}\n{\"parts\":[{}\n"}, {"a", ",\n"}, {"a", "{\"id\":99}\n"}, {"a", "]}\n"}},
			"1", []string{`{"parts":[{}`, ",", `{"id":99}`, "]}"},
		},
		"indented JSON line by line": {"", eachLine(order + "\n{\"id\":3}\n"), "3", strings.Split(order, "\n")},
		"JSON that stays open": {
			json, eachLine("{\"id\":\n{\"id\":1}\n{\"id\":2}\n{\"id\":\"cut\n{\"id\":3}\n"), "2 3", []string{`{"id":`, `{"id":1}`, `{"id":"cut`},
		},
		"CSV in three calls": {
			csv, eachLine("id,s\n1,x\n2,\"hello\n98,inner\n99,\"\"in\"\"\nend\"\n3,x\n"),
			"1 3", []string{`2,"hello`, "98,inner", `99,""in""`, `end"`},
		},
		"a quote that stays open among unquoted records": {
			csv, eachLine("id,s\n1,x\n2,\"open\n" + strings.Repeat("3,x\n", 10) + "4,x\n5,x\n"),
			"1 4 5", append(slices.Repeat([]string{"3,x"}, 10), `2,"open`),
		},
		"an open quote first": {csv, []call{{"a", "\"open\n"}, {"b", "id,s\n1,x\n"}}, "1", []string{`"open`}},
		"a long record": {
			json + " max_record_bytes: 20", []call{{"a", "{\"id\":1}\n{\"id\":2,\"s\":\"too long\"}\n{\"id\":3}\n"}},
			"1 3", []string{`{"id":2,"s":"too long"}`},
		},
		"byte order marks": {"", []call{{"a", "\ufeff{\"id\":1}\n"}, {"b", "\ufeff{\"id\":2}\n"}}, "1 2", nil},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			job := submitQuery(t, startCluster(t, millracetest.Config{SQL: true}), "SELECT id FROM input", c.source)
			for _, call := range c.calls {
				job.appendAs(call.producer, call.data)
			}
			job.wantOutcome(c.rows, c.dead...)
		})
	}
}

func TestAppend_ProducersDoNotShareMultilineRecords(t *testing.T) {
	job := submitQuery(t, startCluster(t, millracetest.Config{SQL: true}), "SELECT replace(line, chr(10), '+') FROM input", `record_start: "^E"`)
	job.appendAs("a", "E1\nx\n")
	job.appendAs("a", "y\n")
	job.appendAs("b", "E2\n")
	job.appendAs("a", "z\nE3\n")
	job.wantOutcome("E1+x+y E2 E3", "z")
}

func TestAppend_EachProducerHasItsOwnHeader(t *testing.T) {
	cluster := startCluster(t, millracetest.Config{SQL: true})
	for _, isPlannedFirst := range []bool{true, false} {
		job := submitQuery(t, cluster, "SELECT payer, payee, cents + 1 FROM input", "format: FORMAT_CSV")
		job.appendAs("a", "payer,payee,cents\nann,bob,1\n")
		if isPlannedFirst {
			must.Get(job.nextCommit())
		}
		job.appendAs("b", "\ufeffcents,\"payee\",payer\r\n2,bob,ann\r\n")
		job.appendAs("same", "payer,payee,cents\nann,bob,3\n")
		job.appendAs("none", "ann,bob,4\n")
		job.appendAs("b", "5,bob,ann\n")
		job.appendAs("a", "ann,bob,6\n")
		job.appendAs("unclear", "payee,sender,cents\nbob,ann,9\n")
		job.appendAs("unclear", "bob,ann,9\n")
		job.wantOutcome("ann,bob,2 ann,bob,3 ann,bob,4 ann,bob,5 ann,bob,6 ann,bob,7", "payee,sender,cents", "bob,ann,9", "bob,ann,9")
	}
}

func TestAppend_HeaderIsNoRow(t *testing.T) {
	cluster := startCluster(t, millracetest.Config{SQL: true})
	for _, isPlannedFirst := range []bool{true, false} {
		job := submitQuery(t, cluster, "FROM input", "format: FORMAT_CSV")
		job.appendAs("a", "payer,payee,note\nann,bob,1\n")
		if isPlannedFirst {
			must.Get(job.nextCommit())
		}
		job.appendAs("renamed", "to,from,note\nbob,ann,9\n")
		job.appendAs("together", "starting up\npayee,payer,note\nbob,ann,2\n")
		job.appendAs("apart", "ready\n")
		job.appendAs("apart", "set\npayee,payer,note\n")
		job.appendAs("apart", "bob,ann,3\n")
		job.appendAs("both", "go\n")
		job.appendAs("both", "to,from,note\nbob,ann,8\n")
		job.wantOutcome("ann,bob,1 ann,bob,2 ann,bob,3",
			"to,from,note", "bob,ann,9", "starting up", "ready", "set", "go", "to,from,note", "bob,ann,8")
	}
}

func TestRetry_DeclaresColumnThatFirstRecordsLack(t *testing.T) {
	for name, c := range map[string]struct{ query, first, second, advice, types, rows string }{
		"CSV":         {"SELECT id, w", "id,v\n1,x\n", "id,v,w\n2,y,z\n", "--types 'paid DOUBLE'", "w VARCHAR", "1, 2,z"},
		"nested JSON": {"SELECT n.p, n.q", "{\"n\":{\"p\":1}}\n", "{\"n\":{\"p\":2,\"q\":3}}\n", "STRUCT(", "n STRUCT(p BIGINT, q BIGINT)", "1, 2,3"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			job := submitQuery(t, startCluster(t, millracetest.Config{SQL: true}), c.query+" FROM input", "")
			job.appendAs("a", c.first)
			job.waitUntil(pb.JobState_JOB_STATE_FAILED)
			for status := range job.client.Watch(t.Context(), job.id) {
				if failure := status.GetFailure().String(); !strings.Contains(failure, c.advice) {
					t.Errorf("the failure lacks the advice %q: %s", c.advice, failure)
				}
				break
			}

			must.OK(t, job.retryWith(`types: "`+c.types+`"`))
			job.appendAs("b", c.second)
			job.wantOutcome(c.rows)
		})
	}
}

// A new driver reads neither the header nor the rejected record again.
func TestAppend_ProducersHeaderOutlastsDriver(t *testing.T) {
	cluster := startCluster(t, millracetest.Config{SQL: true})
	job := submitQuery(t, cluster, "FROM input", "format: FORMAT_CSV")
	job.appendAs("a", "payer,payee\nann,bob\n")
	job.wantCommit("payer,payee ann,bob")
	job.appendAs("b", "payee,payer\nbob,ann\n\"open\n")
	for status, err := range cluster.Client.Watch(t.Context(), job.id) { // a dead letter ends the lease
		must.OK(t, err)
		if status.GetStats().GetBatchesDone() > 0 {
			break
		}
	}

	must.Get(cluster.Client.Cancel(t.Context(), job.id, ""))
	job.waitUntil(pb.JobState_JOB_STATE_CANCELLED)
	must.Get(cluster.Client.Retry(t.Context(), job.id))
	job.appendAs("b", "still,open\n")
	job.appendAs("b", "closed\",x\nbob,ann\n")
	job.wantOutcome("ann,bob ann,bob ann,bob", `"open`, "still,open", `closed",x`)
}

func (j *appendedJob) retryWith(source string) error {
	_, err := j.client.RetryWith(j.t.Context(), &pb.RetryJobRequest{Id: j.id, Changes: parseSpec("source {" + source + "}")})
	return err
}

func TestRetry_PlansStreamAgainThatHasProcessedNothing(t *testing.T) {
	cluster := startCluster(t, millracetest.Config{SQL: true})

	unplanned := submitQuery(t, cluster, "SELECT a FROM input", "format: FORMAT_LINES")
	unplanned.appendAs("p", "{\"a\":1}\n{\"a\":2}\n")
	unplanned.waitUntil(pb.JobState_JOB_STATE_FAILED)
	if got := unplanned.deadRecords(); !slices.Equal(got, []string{`{"a":1}`, `{"a":2}`}) {
		t.Errorf("the input is exported as %q", got)
	}
	must.OK(t, unplanned.retryWith("format: FORMAT_JSON"))
	unplanned.wantOutcome("1 2")

	planned := submitQuery(t, cluster, "SELECT a FROM input", `types: "a BIGINT"`, "limits {max_bad {records: 0}}")
	planned.appendAs("p", "{\"a\":\"x\"}\n")
	planned.waitUntil(pb.JobState_JOB_STATE_FAILED)
	must.OK(t, planned.retryWith(`types: "a VARCHAR"`))
	planned.wantCommit("a x")

	must.Get(cluster.Client.Cancel(t.Context(), planned.id, ""))
	planned.waitUntil(pb.JobState_JOB_STATE_CANCELLED)
	if err := planned.retryWith(`types: "a JSON"`); api.CodeOf(err) != api.Invalid {
		t.Errorf("got %v for a stream that has results", err)
	}
}
