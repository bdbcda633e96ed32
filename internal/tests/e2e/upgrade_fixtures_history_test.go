//go:build unix

package e2e

// The fixture history contains what three leaders have logged about failures, results and workers, and a stream with
// several producers. It has the same state twice: the folder store has a snapshot, and uncompacted has only log entries.
// The tests in coordinator/upgrade_test.go compare the two, and check whatever expires.

import (
	"fmt"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/must"
)

// searchingJob reads a file of numbers, and fails for any batch that contains 2. Until the worker is upgraded, it hangs
// in any other batch that ends in 4.
const searchingJob = `{source: {files: [$DIR/%s.txt]}, batch: {records: 4}, retries: 1, limits: {max_bad: 1}, stages: [{command_options: {shell: sh},
  command: 'lines=$(cat); case $lines$RELEASE in *2*) echo cannot process 2 >&2; exit 3;; *4old) exec sleep 600;; esac; echo "$lines" | sed "s/$/ $RELEASE/"'}]}`

// crashingJob hangs until the worker is upgraded. It can't run on the worker named old.
const crashingJob = `{source: {records: [a]}, worker_labels: {can-crash: 'yes'},
  stages: [{command_options: {shell: sh}, command: 'touch $DIR/started; test $RELEASE = new || exec sleep 600; cat'}]}`

const producersStream = `{source: {stdin: true, format: csv, types: 'ts TIMESTAMP, k VARCHAR, n BIGINT'}, follow: {idle: 1h}, stages: [{sql: "SELECT
  minute(time_bucket(INTERVAL '1 minute', ts)) || ': ' || string_agg(k || n, ' ' ORDER BY k) AS v FROM input GROUP BY time_bucket(INTERVAL '1 minute', ts)"}]}`

// mistypedStream fails at its first record, which is not a number.
const mistypedStream = "{source: {stdin: true, format: json, types: 'k BIGINT'}, follow: {}, limits: {max_bad: 0}, stages: [{sql: 'FROM input'}]}"

// longIntegersStream writes Parquet files, which store the types of their columns.
const longIntegersStream = "{source: {files: [$DIR/long.jsonl]}, follow: {}, stages: [{sql: 'SELECT n FROM input'}], " +
	"sink: {format: parquet, files: {folder: $DIR/long, every: 1s}}}"

func (c apiCluster) awaitLongIntegerFiles(id string, count int) {
	c.Helper()
	c.eventually("the stream has written its files", func() bool {
		return strings.Count(strings.Join(c.listFolder("long"), " "), "part-") >= count || api.Ended(c.job(id).GetState())
	})
}

func TestRecord_History(t *testing.T) {
	w := newRecordingEnv(t, "history")

	// In the first term, a result stays unread beyond its retention, and a worker crashes.
	c := w.newRecordedCluster("--lease", "3s", "--keep-for", "1ms").withAPI()
	c.workerEnv = append(c.workerEnv, "RELEASE=old")
	crashing := c.startWorker("crashing", "--allow-env", "RELEASE", "--label", "can-crash=yes")
	unread, err := c.client.Submit(c.ctx, c.parseJob("{source: {records: [unread]}, stages: [{command: cat}]}"), "", api.As("analyst"))
	must.OK(t, err)
	c.write("ids/unread", unread.GetId())
	c.awaitState(unread.GetId(), pb.JobState_JOB_STATE_DONE)
	crashed := c.submitJob("crashed", crashingJob)
	c.eventually("the batch has started", func() bool { return slices.Contains(c.listFolder("."), "started") })
	c.cordon("crashing")
	must.OK(t, second(c.client.Cordon(c.ctx, &pb.WorkerSelector{Labels: map[string]string{"rack": "retired"}})))
	must.OK(t, syscall.Kill(c.childPID(crashing), syscall.SIGKILL))
	c.eventually("the crash is logged", func() bool { return c.job(crashed).GetStats().GetRetries() > 0 })
	c.crash()
	c.remove("started")

	// The second term leaves jobs in the middle of their work, and loses their worker.
	secondTermStart := c.nextLogEntry()
	c = w.newRecordedCluster("--lease", "3s").withAPI()
	c.startReleaseWorker("old")
	c.write("searching.txt", "1\n2\n3\n4\n")
	c.write("undecided.txt", "2\n4\n") // no batch succeeds, so the failure of 2 may be an outage
	searching := c.submitJob("searching", fmt.Sprintf(searchingJob, "searching"))
	c.submitJob("undecided", fmt.Sprintf(searchingJob, "undecided"))
	c.recordProducers()
	c.write("long.jsonl", `{"n":9007199254740993}`+"\n")
	long := c.submitJob("long", longIntegersStream)
	c.awaitLongIntegerFiles(long, 1)
	c.checkpointStream(long)
	mistyped := c.submitJob("mistyped", mistypedStream)
	c.appendAs(mistyped, "only", `{"k":"text"}`+"\n")
	c.awaitState(mistyped, pb.JobState_JOB_STATE_FAILED)
	c.awaitBatchesDone(searching, 1)
	must.OK(t, c.client.Remove(c.ctx, c.recordHeldResult("removed", "SELECT 0")))
	c.recordHeldResult("held", "SELECT 42 AS answer")
	c.recordHeldResult("held-empty", "SELECT 42 AS answer WHERE false")
	retries := c.job(searching).GetStats().GetRetries()
	c.members["old"].kill()
	for job, err := range c.client.Watch(c.ctx, searching) {
		must.OK(t, err)
		if job.GetStats().GetRetries() > retries {
			break
		}
	}
	c.crash()

	// The third leader has no workers, so the jobs stay as they are until its snapshot.
	thirdTermStart := c.nextLogEntry()
	c = w.newRecordedCluster("--lease", "3s").withAPI()
	retry := &pb.RetryJobRequest{Id: mistyped, User: "analyst", Changes: &pb.JobSpec{Source: &pb.Source{Types: "k VARCHAR"}}}
	must.OK(t, second(c.client.RetryWith(c.ctx, retry)))
	c.runShell("cp -a store uncompacted")
	c.writeRecordingTime()
	c.crashAfterSnapshot(secondTermStart, thirdTermStart)
}

// recordHeldResult runs a query whose result is in the response to its submission. The name is also the job's key.
func (c apiCluster) recordHeldResult(name, query string) (id string) {
	response, err := pb.NewJobServiceClient(c.client.Conn()).SubmitJob(c.ctx, &pb.SubmitJobRequest{
		User: "analyst", Key: name, Wait: durationpb.New(time.Minute),
		Spec: &pb.JobSpec{Stages: []*pb.Stage{{Processor: &pb.Stage_Sql{Sql: query}}}},
	})
	if response.GetResultHeader() == nil {
		c.Fatalf("the response has no result: %v, %v", response, err)
	}
	c.write("ids/"+name, response.GetJob().GetId())
	c.write("results/"+name, string(response.GetResult()))
	return response.GetJob().GetId()
}

// appendAs appends text to a stream's input, and advances the producer's position by one.
func (c apiCluster) appendAs(id, name, text string) {
	c.Helper()
	producer, err := c.client.Producer(c.ctx, id, name)
	must.OK(c, err)
	must.OK(c, producer.Append(c.ctx, []byte(text), producer.Position()+1))
}

// atMinute returns a time in the given minute of a fixed hour.
func atMinute(minute int) string { return fmt.Sprintf("2020-01-01 00:%02d:30", minute) }

// recordProducers leaves a paused stream. Its checkpoint knows that one producer has its own order of columns, that
// another has sent an unusable header, and that a third is inside a quoted field. The stream's queue has an append of
// each, a new producer's header and a truncated record. Every record that would be misread has the key x.
func (c apiCluster) recordProducers() {
	id := c.submitJob("producers", producersStream)
	c.appendAs(id, "first", "ts,k,n\n"+atMinute(1)+",a,1\n")
	c.appendAs(id, "reversed", "n,k,ts\n2,b,"+atMinute(1)+"\n")
	c.appendAs(id, "unclear", "ts,k,other\n")
	c.appendAs(id, "quoting", atMinute(2)+",\"open\n")
	c.appendAs(id, "first", atMinute(2)+",c,3\n")
	for _, err := range c.client.Follow(c.ctx, id, nil) {
		must.OK(c, err)
		break
	}
	c.appendAs(id, "first", atMinute(0)+",late,0\n")
	c.eventually("the late record is counted", func() bool { return c.job(id).GetStats().GetStream().GetLateRecords() > 0 })
	c.checkpointStream(id)

	c.appendAs(id, "reversed", "4,d,"+atMinute(2)+"\n")
	c.appendAs(id, "unclear", atMinute(2)+",x,5\n")
	c.appendAs(id, "quoting", atMinute(2)+",x,6\n")
	c.appendAs(id, "latest", "k,n,ts\ne,7,"+atMinute(2)+"\n")
	producer, err := c.client.Producer(c.ctx, id, "first")
	must.OK(c, err)
	must.OK(c, producer.AppendTruncated(c.ctx, []byte(atMinute(2)+",x,8"), producer.Position()+1))
}

func TestUpgrade_ContinuesJobsAfterFailures(t *testing.T) {
	needSQL(t)
	forEachRelease(t, "history", func(w *testEnv) {
		c := w.newCluster(0, "--lease", "3s", "--store", w.path("uncompacted")).withAPI()
		c.workerEnv = append(c.workerEnv, "RELEASE=new")
		c.startWorker("new", "--slots", "8", "--allow-env", "RELEASE", "--label", "can-crash=yes")
		c.wantResult("crashed", "a\n")
		c.wantResult("searching", "1 old\n3 new\n4 new\n")
		c.wantDeadLetters(c.read("ids/searching"), "2")
		c.wantResult("undecided", "4 new\n")

		mistyped, producers := c.read("ids/mistyped"), c.read("ids/producers")
		c.appendAs(producers, "first", atMinute(1)+",late,9\n")
		must.OK(c, second(c.client.Resume(c.ctx, producers)))
		c.wantFinalCommits(mistyped, `{"k":"text"}`)
		c.wantFinalCommits(producers, `{"v":"1: a1 b2"}`, `{"v":"2: c3 d4 e7"}`)
		c.wantDeadLetters(producers, "ts,k,other", atMinute(2)+`,"open`, atMinute(0)+",late,0",
			atMinute(2)+",x,5", atMinute(2)+",x,6", atMinute(2)+",x,8", atMinute(1)+",late,9")

		// The stream has written an integer that a DOUBLE would round, so a fraction must widen the column to a DECIMAL.
		c.write("long.jsonl", c.read("long.jsonl")+`{"n":0.5}`+"\n")
		must.OK(c, second(c.client.Resume(c.ctx, c.read("ids/long"))))
		c.awaitLongIntegerFiles(c.read("ids/long"), 2)
		c.submitJob("check", "{source: {files: [$DIR/long], union_by_name: true}, sink: {format: csv}, "+
			"stages: [{sql: 'SELECT n::DECIMAL(18, 1) AS n FROM input ORDER BY n'}]}")
		c.wantResult("check", "n\n0.5\n9007199254740993.0\n")
	})
}

// wantFinalCommits ends a stream's input, and checks the lines of all its results.
func (c apiCluster) wantFinalCommits(id string, want ...string) {
	c.Helper()
	producer, err := c.client.Producer(c.ctx, id, "last")
	must.OK(c, err)
	must.OK(c, producer.EndInput(c.ctx))
	var got strings.Builder
	for commit, err := range c.client.Follow(c.ctx, id, nil, api.AllowPartial()) {
		must.OK(c, err)
		got.Write(commit.Data)
	}
	if got.String() != strings.Join(want, "\n")+"\n" {
		c.Errorf("the results of job %s are %q, want %q", id, &got, want)
	}
}

// wantDeadLetters checks the records of a job's dead letters, in any order.
func (c apiCluster) wantDeadLetters(id string, want ...string) {
	c.Helper()
	var got []string
	for letter, err := range c.client.DeadLetters(c.ctx, id) {
		must.OK(c, err)
		got = append(got, strings.TrimSuffix(letter.GetRecord(), "\n"))
	}
	if slices.Sort(got); !slices.Equal(got, slices.Sorted(slices.Values(want))) {
		c.Errorf("the dead letters of job %s are %q, want %q", id, got, want)
	}
}
