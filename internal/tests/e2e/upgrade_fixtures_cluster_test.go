//go:build unix

package e2e

// These fixtures are the stores of clusters; see upgrade_helpers_test.go. Most of their programs print the worker's
// variable RELEASE, which is "old" while recording and "new" afterwards. A result therefore shows which work was taken
// from the store, and which was done again.

import (
	"context"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"google.golang.org/protobuf/encoding/protojson"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/storetest"
)

// valuesJob prints the values 1 to 4, but hangs at 3 until the worker is upgraded.
var valuesJob = []string{"-j", "1", "--batch", "1", "--speculate=false", "--shell", "--command",
	"test {} -le 2 -o $RELEASE = new || exec sleep 600; echo {} $RELEASE", ":::", "1", "2", "3", "4"}

const valuesJobResult = "1 old\n2 old\n3 new\n4 new\n"

// failingJob prints the values 1 to 4, but fails at 2 and 4 until the worker is upgraded. It allows one dead letter.
var failingJob = []string{"--key", "nightly", "-j", "1", "--batch", "1", "--max-bad", "1", "--shell", "--command",
	"case {}$RELEASE in [24]old) echo cannot process {} >&2; exit 3;; esac; echo {} $RELEASE", ":::", "1", "2", "3", "4"}

const failingJobResult = "1 old\n2 new\n3 old\n4 new\n"

// recordedAddress is where coordinators listen while recording. A new coordinator calls the last leader that the log
// names, and no other test listens at this address.
const recordedAddress = "127.0.0.77:0"

func (w *testEnv) newRecordedCluster(flags ...string) *cluster {
	w.Helper()
	return w.newCluster(0, append(flags, "--listen", recordedAddress)...)
}

// startReleaseWorker starts a worker whose programs see the given value in the variable RELEASE, and which has it as
// the label release.
func (c *cluster) startReleaseWorker(release string) {
	c.Helper()
	c.workerEnv = append(c.workerEnv, "RELEASE="+release)
	c.startWorker(release, "--slots", "8", "--allow-env", "RELEASE", "--label", "release="+release)
	c.awaitWorkerReady(release)
}

// submitToKeep submits a job that doesn't expire soon, and saves its ID under a name.
func (c *cluster) submitToKeep(name string, args ...string) string {
	c.Helper()
	id := c.submitAsync(append([]string{"--keep", "3650d", "--user", "analyst"}, args...)...)
	c.write("ids/"+name, id)
	return id
}

// crash kills the coordinator before the workers, so that the store still shows their batches as unfinished.
func (c *cluster) crash() {
	c.Helper()
	c.coordinator.kill()
	for name, p := range c.members {
		p.mayLogErrors = true
		p.kill()
		c.remove("temp-" + name)
	}
	c.eventually("all processes have ended", func() bool { return len(c.folders.RunningCommandLines()) == 0 })
}

func (c *cluster) dialAPI() *api.Client {
	c.Helper()
	client, err := api.Dial(c.serverAddress())
	must.OK(c, err)
	c.Cleanup(func() { client.Close() })
	return client
}

// readings returns JSON lines with the value n, at a minute of a fixed day.
func readings(minute, n, count int) []byte {
	return []byte(strings.Repeat(fmt.Sprintf(`{"ts":"2020-01-01 00:%02d:30","n":%d}`+"\n", minute, n), count))
}

// numbersCSV returns enough rows that they are stored in an object, in a frame with several chunks.
func numbersCSV() string {
	var text strings.Builder
	text.WriteString("n,square,name\n")
	for n := range 3000 {
		fmt.Fprintf(&text, "%d,%d,name-%d\n", n, n*n, n%7)
	}
	return text.String()
}

// The fixtures log and snapshot contain the same jobs. In the latter, only a snapshot describes them.
func TestRecord_Log(t *testing.T) {
	c, _ := newRecordingEnv(t, "log").recordJobs()
	c.crash()
}

func TestRecord_Snapshot(t *testing.T) {
	c, secondTermStart := newRecordingEnv(t, "snapshot").recordJobs()
	c.crashAfterSnapshot(secondTermStart)
}

// crashAfterSnapshot makes the coordinator save its first snapshot, and kills the cluster. It then deletes the entries
// that the snapshot covers, as the coordinator would after its next snapshot. The first entry of a term is always kept,
// so termStarts must name those of all terms after the first.
func (c *cluster) crashAfterSnapshot(termStarts ...string) {
	client := c.dialAPI()
	ctx := c.Context()
	filler := &pb.JobSpec{
		Source: &pb.Source{Records: []string{strings.Repeat("x", 16_000)}},
		Stages: []*pb.Stage{{Processor: &pb.Stage_Command{Command: "cat"}}},
	}
	findSnapshots := func() []string { return must.Get(filepath.Glob(c.path("store/log/snapshot-*"))) }
	if len(findSnapshots()) > 0 {
		c.Fatal("a snapshot was saved before all jobs were recorded")
	}
	for len(findSnapshots()) == 0 {
		job, err := client.Submit(ctx, filler, "")
		must.OK(c, err)
		_, _ = client.Cancel(ctx, job.GetId(), "") // the job may have ended
		c.eventually("the job is removed", func() bool { return client.Remove(ctx, job.GetId()) == nil })
	}
	c.crash()

	lastCovered := strings.Split(filepath.Base(findSnapshots()[0]), "-")[1]
	for _, entry := range c.listFolder("store/log")[1:] {
		if entry <= lastCovered && !slices.Contains(termStarts, entry) {
			c.remove("store/log/" + entry)
		}
	}
}

// nextLogEntry returns the name of the entry with which the next coordinator will begin its term.
func (c *cluster) nextLogEntry() string {
	return fmt.Sprintf("%016x", len(c.listFolder("store/log"))+1)
}

// recordJobs starts a cluster, and leaves a ban and jobs in various states in its store. The ban needs certificates, so a
// coordinator of its own logs it in the first term.
func (w *testEnv) recordJobs() (_ *cluster, secondTermStart string) {
	w.runOK("admin", "certs", "pki")
	c := w.newRecordedCluster("--pki", "pki")
	c.runOK("admin", "ban", "--pki", "pki", "retired-host")
	c.crash()
	c.remove("pki")
	secondTermStart = c.nextLogEntry()

	c = w.newRecordedCluster("--insecure", "--lease", "3s")
	c.startReleaseWorker("old")
	client := c.dialAPI()
	ctx := c.Context()

	c.awaitBatchesDone(c.submitToKeep("running", valuesJob...), 2)
	c.awaitJobEnd(c.submitToKeep("failed", failingJob...), "failed")

	c.write("upload.txt", "uploaded\n")
	c.submitToKeep("queued", "--label", "release=new", "--upload", "--shell", "--command", "cat; echo $RELEASE", "upload.txt")
	c.remove("upload.txt")

	c.recordQueries()
	c.recordAppendedStream(client)

	// TestUpgrade_RecognizesStoredRequestID in package coordinator sends this request again.
	request := &pb.SubmitJobRequest{User: "analyst", RequestId: "request-1", Spec: &pb.JobSpec{
		Source: &pb.Source{Records: []string{"a"}},
		Stages: []*pb.Stage{{Processor: &pb.Stage_Command{Command: "cat"}}},
	}}
	response, err := pb.NewJobServiceClient(client.Conn()).SubmitJob(ctx, request)
	must.OK(c, err)
	removed := response.GetJob().GetId()
	c.awaitJobEnd(removed, "done")
	must.OK(c, client.Remove(ctx, removed))
	c.write("ids/removed", removed)
	c.writeRecordingTime()
	return c, secondTermStart
}

// recordQueries leaves an unread result, and a query in the middle of a shuffle.
func (c *cluster) recordQueries() {
	c.write("numbers.csv", numbersCSV())
	c.awaitJobEnd(c.submitToKeep("unread", "--sql", "FROM input", "numbers.csv"), "done")
	c.remove("numbers.csv")

	// The first file's rows are in the store, divided by a hash of their keys. The second file's rows must get the same
	// hashes after the upgrade.
	for file, offset := range []int{0, 10} {
		var rows strings.Builder
		rows.WriteString("k,v\n")
		for n := range 3000 {
			fmt.Fprintf(&rows, "%d,%d\n", n%6, n%6+offset)
		}
		c.write(fmt.Sprintf("shuffle/%d.csv", file), rows.String())
	}
	c.awaitBatchesDone(c.submitToKeep("shuffle", "--batch", "1", "--speculate=false", "--partitions", "3",
		"--shell", "--command", "test {/} = 0.csv -o $RELEASE = new || exec sleep 600; cat {}", "--command-output", "csv",
		"--columns", "k BIGINT, v BIGINT", "--sql", "SELECT k, count(*) AS n, median(v) AS median FROM input GROUP BY k ORDER BY k", "shuffle"), 1)
	c.remove("shuffle/0.csv")
}

func (c *cluster) wantQueryResults() {
	c.Helper()
	c.wantSuccess(c.run("result", c.read("ids/unread")), numbersCSV())
	c.wantSuccess(c.run("result", c.read("ids/shuffle")),
		"k,n,median\n0,1000,5.0\n1,1000,6.0\n2,1000,7.0\n3,1000,8.0\n4,1000,9.0\n5,1000,10.0\n")
}

// Workers compress frames only on their way over a network, so this store is recorded in a bucket, and then copied to a
// folder. The unread result is compressed with Zstandard, and the shuffle's integers with bit packing.
func TestRecord_CompressedFrames(t *testing.T) {
	w := newRecordingEnv(t, "compressed-frames")
	bucket := storetest.NewBucket(t, "s3")
	w.extraEnv = bucket.Env()
	c := w.newRecordedCluster("--lease", "3s", "--store", bucket.URL("store"))
	c.startReleaseWorker("old")
	c.recordQueries()
	c.crash()
	for _, key := range bucket.Keys("store/") {
		c.write(key, bucket.Get(key))
	}
}

func TestUpgrade_ReadsCompressedFrames(t *testing.T) {
	needSQL(t)
	forEachRelease(t, "compressed-frames", func(w *testEnv) {
		c := w.newCluster(0, "--lease", "3s")
		c.startReleaseWorker("new")
		c.wantQueryResults()
	})
}

func second[T any](_ T, err error) error { return err }

// recordAppendedStream leaves a paused stream that sums its input by minute. The results of the minutes 0 and 1 are
// unconfirmed, the checkpoint contains the open minute 2, and two appends have not been read.
func (c *cluster) recordAppendedStream(client *api.Client) {
	ctx := c.Context()
	spec := &pb.JobSpec{}
	must.OK(c, protojson.Unmarshal([]byte(`{
		"source": {"stdin": true, "format": "FORMAT_JSON", "types": "ts TIMESTAMP, n BIGINT"}, "follow": {"idle": "3600s"},
		"stages": [{"sql": "SELECT minute(time_bucket(INTERVAL '1 minute', ts)) AS minute, total FROM (SELECT time_bucket(INTERVAL '1 minute', ts) AS ts, sum(n) AS total FROM input GROUP BY 1)"}]
	}`), spec))
	job, err := client.Submit(ctx, spec, "", api.As("analyst"), api.KeepFor(3650*24*time.Hour))
	must.OK(c, err)
	id := job.GetId()
	c.write("ids/stream", id)
	producer, err := client.Producer(ctx, id, "sensor")
	must.OK(c, err)

	nextToken := func(after []byte) []byte {
		for commit, err := range client.Follow(ctx, id, after) {
			must.OK(c, err)
			return commit.Token
		}
		c.Fatal("the stream has ended")
		return nil
	}
	must.OK(c, producer.Append(ctx, slices.Concat(readings(0, 1, 1), readings(1, 20, 1)), 2))
	token := nextToken(nil)
	c.write("resume-token", string(token))
	must.OK(c, producer.Append(ctx, readings(2, 300, 1), 3))
	nextToken(token)

	must.OK(c, second(client.Pause(ctx, id)))
	c.eventually("the stream has paused", func() bool { return c.job(id).GetStats().GetBatchesRunning() == 0 })
	must.OK(c, producer.Append(ctx, readings(2, 4000, 1), 4))
	must.OK(c, producer.Append(ctx, readings(3, 1, 2000), 2004)) // too large for a log entry
}

func TestUpgrade_ContinuesJobsFromLog(t *testing.T)      { testStoredJobs(t, "log") }
func TestUpgrade_ContinuesJobsFromSnapshot(t *testing.T) { testStoredJobs(t, "snapshot") }

func testStoredJobs(t *testing.T, fixture string) {
	needSQL(t)
	forEachRelease(t, fixture, func(w *testEnv) {
		w.wantSuccess(runResult{status: w.run("admin", "store", "check", "store").status}, "")
		c := w.newCluster(0, "--insecure", "--lease", "3s")
		client := c.dialAPI()
		ctx, cancel := context.WithTimeout(c.Context(), 2*c.waitTimeout)
		defer cancel()
		if bans, err := client.Bans(ctx); !slices.Equal(bans, []string{"retired-host"}) {
			c.Errorf("the bans are %q, %v", bans, err)
		}

		failed := c.read("ids/failed")
		c.awaitJobEnd(failed, "failed")
		for _, args := range [][]string{{"dead", "list", failed}, {"logs", failed}} {
			if got := c.run(args...); !strings.Contains(got.stdout+got.stderr, "cannot process 2") {
				c.Errorf("%q printed %+v", args, got)
			}
		}

		c.startReleaseWorker("new")
		if id := c.submitAsync(append([]string{"--keep", "3650d", "--user", "analyst"}, failingJob...)...); id != failed {
			c.Errorf("the key of job %s names job %s", failed, id)
		}
		c.wantAppendedStreamContinues(ctx, client)
		c.wantSuccess(c.run("result", failed), failingJobResult)
		c.wantSuccess(c.run("result", c.read("ids/running")), valuesJobResult)
		c.wantSuccess(c.run("result", c.read("ids/queued")), "uploaded\nnew\n")
		c.wantQueryResults()
	})
}

func (c *cluster) wantAppendedStreamContinues(ctx context.Context, client *api.Client) {
	id := c.read("ids/stream")
	must.OK(c, second(client.Resume(ctx, id)))
	producer, err := client.Producer(ctx, id, "sensor")
	must.OK(c, err)
	if got := producer.Position(); got != 2004 {
		c.Fatalf("the producer's position is %d, want 2004", got)
	}
	must.OK(c, producer.Append(ctx, readings(3, 50000, 1), 2005))
	must.OK(c, producer.EndInput(ctx))

	results := []string{`{"minute":0,"total":1}`, `{"minute":1,"total":20}`, `{"minute":2,"total":4300}`, `{"minute":3,"total":52000}`}
	for token, want := range map[string][]string{"": results, c.read("resume-token"): results[1:]} {
		var got []string
		for commit, err := range client.Follow(ctx, id, []byte(token)) {
			must.OK(c, err)
			got = append(got, strings.Fields(string(commit.Data))...)
		}
		if slices.Sort(got); !slices.Equal(got, want) {
			c.Errorf("the results after the token %q are %q, want %q", token, got, want)
		}
	}
}

// writeManyFiles writes more files than a plan lists itself. They are not part of the fixture, so they get a fixed time.
func (w *testEnv) writeManyFiles() {
	for n := range 1001 {
		name := fmt.Sprintf("many/%d.csv", n)
		w.write(name, fmt.Sprintf("n\n%d\n", n))
		must.OK(w, os.Chtimes(w.path(name), objectTime, objectTime))
	}
}

// Two jobs are planned, but have not finished. One's list of files and the other's records are objects of their own.
func TestRecord_LargeJobs(t *testing.T) {
	c := newRecordingEnv(t, "large-jobs").newRecordedCluster("--lease", "3s")
	c.startReleaseWorker("old")
	c.writeManyFiles()
	files := c.submitToKeep("files", "--batch", "500files", "--delay", "1h", "--sql", "SELECT count(*) AS files, sum(n) AS total FROM input", "many")
	const job = `{source: {records: [%s]}, stages: [{command: 'test "$RELEASE" != old || exec sleep 600; wc -c', command_options: {shell: sh}}]}`
	c.write("job.yaml", fmt.Sprintf(job, strings.Repeat("x", 530_000)))
	records := c.submitToKeep("records", "job.yaml")
	c.awaitBatchesDone(files, 1)
	c.eventually("the second job is planned", func() bool { return c.job(records).GetState() == pb.JobState_JOB_STATE_RUNNING })

	// Lift the delay when no worker can take the other batches.
	c.runOK("workers", "cordon", "old")
	c.runOK("update", files, "--delay", "1ms")
	c.crash()
	c.remove("many", "job.yaml")
}

func TestUpgrade_RunsJobsWithLargeFieldsInStore(t *testing.T) {
	needSQL(t)
	forEachRelease(t, "large-jobs", func(w *testEnv) {
		w.writeManyFiles()
		w.write("many/later.csv", "n\n7\n") // a job that was planned again would read this file too
		c := w.newCluster(1, "--lease", "3s")
		c.wantSuccess(c.run("result", c.read("ids/files")), "files,total\n1001,500500\n")
		if got := c.run("result", c.read("ids/records")); strings.TrimSpace(got.stdout) != "530001" {
			c.Errorf("got %+v, want the size 530001", got)
		}
	})
}

const releaseFunction = `import os
import time


def label(record):
    release = os.environ["RELEASE"]
    if record["n"] > 2 and release == "old":
        time.sleep(600)
    return {"n": record["n"], "nested": {"releases": [release]}}
`

// The worker has uploaded Python code, and has called it for two of four records.
func TestRecord_PythonFunction(t *testing.T) {
	c := newRecordingEnv(t, "python-function").newRecordedCluster("--lease", "3s")
	c.startReleaseWorker("old")
	c.write("code/label.py", releaseFunction)
	for n := 1; n <= 4; n++ {
		c.write(fmt.Sprintf("code/%d.csv", n), fmt.Sprintf("n\n%d\n", n))
	}
	c.awaitBatchesDone(c.submitToKeep("job", "--upload", "-j", "1", "--batch", "1", "--speculate=false", "--python", "code/label.py:label",
		"--columns", "n BIGINT, nested STRUCT(releases VARCHAR[])", "--sql", "SELECT n, nested.releases[1] AS release FROM input", "code/*.csv"), 2)
	c.crash()
	c.remove("code")
}

func TestUpgrade_ContinuesPythonFunction(t *testing.T) {
	needSQL(t)
	needAnyPython(t)
	forEachRelease(t, "python-function", func(w *testEnv) {
		c := w.newCluster(0, "--lease", "3s")
		c.startReleaseWorker("new")
		c.wantSuccess(c.run("result", c.read("ids/job")), "n,release\n1,old\n2,old\n3,new\n4,new\n")
	})
}

// needAnyPython is like needPython for a quick test, which needs only the standard library.
func needAnyPython(t *testing.T) {
	t.Helper()
	if pythonFolders() == "" {
		t.Skip("SKIPPED: it needs python3")
	}
}

// A Go function has counted two of four lines. The plan names the function with a hash of its columns.
func TestRecord_GoFunction(t *testing.T) {
	c := newRecordingEnv(t, "go-function").newRecordedCluster("--lease", "3s")
	c.binary = filepath.Join(filepath.Dir(millraceBinary), "functions")
	g := c.newGate()
	c.startWorker("old")
	c.write("in.txt", "1\n2\n3\n4\n")
	id := c.submitToKeep("job", "--function", "count", "--batch", "1", "--speculate=false", "--output-format", "json", "in.txt")
	g.nextCall().pass()
	g.nextCall().pass()
	g.nextCall()
	c.awaitBatchesDone(id, 2)
	c.crash()
}

func TestUpgrade_ContinuesGoFunction(t *testing.T) {
	forEachRelease(t, "go-function", func(w *testEnv) {
		c := w.newCluster(0, "--lease", "3s")
		c.binary = functionsBinary
		g := c.newGate()
		g.open()
		c.startWorker("new")
		c.wantSuccess(c.run("result", c.read("ids/job")), `{"key":"lines","value":4}`+"\n")
		if got := g.linesSoFar(); !slices.Equal(got, []string{"3", "4"}) {
			c.Errorf("the function was called for %q, want only 3 and 4", got)
		}
	})
}

// startUp runs `millrace up local` with its folder in the fixture. The workers serve the user who recorded it.
func (c *cluster) startUp(flags ...string) {
	c.Helper()
	c.coordinator = c.spawn(c.binary, append([]string{"up", "local", "--workers", "1", "--slots", "1", "--drain-within", "1s",
		"--data-root", "data", "--only-for", "nobody", "--owner", "nobody", "--allow-env", "RELEASE"}, flags...)...)
	c.waitForLog(c.coordinator, "1 attached")
}

// The folder of `up` contains keys, addresses and a store with a running job.
func TestRecord_Up(t *testing.T) {
	w := newRecordingEnv(t, "up")
	w.write("README", throwawayKeysNotice)
	must.OK(t, os.Mkdir(w.path("data"), 0o755))
	c := w.asRelease("old")
	c.startUp("--listen", recordedAddress)
	id := c.submitAsync(append([]string{"--keep", "3650d"}, valuesJob...)...)
	c.write("ids/running", id)
	c.awaitBatchesDone(id, 2)
	c.signal(c.coordinator.cmd, syscall.SIGTERM)
	c.awaitExit(c.coordinator, 0)
}

func TestUpgrade_UpContinuesFromItsFolder(t *testing.T) {
	forEachRelease(t, "up", func(w *testEnv) {
		const folder = "state/millrace/up/local/"
		readKeys := func() []string {
			return []string{w.read(folder + "keys/ca.crt"), w.read(folder + "keys/gossip.key"), w.read(folder + "keys/lease.key")}
		}
		keys := readKeys()

		// After a crash, which leaves the lock file, a client recognizes the cluster by its saved address. The test holds
		// that address, so that a client that fails to do so reaches nobody else. Only Linux has the address by default.
		c := w.asRelease("new")
		c.write(folder+"lock", "")
		server := regexp.MustCompile(`127\.[\d.]+:\d+`).FindString(c.read(folder + "addresses.json"))
		if runtime.GOOS == "linux" {
			listener := must.Get(net.Listen("tcp", server))
			c.wantFailure(c.run("workers", "--server", server), "your cluster local is down")
			listener.Close()
		}

		c.startUp()
		c.wantSuccess(c.run("result", c.read("ids/running")), valuesJobResult)
		if !slices.Equal(readKeys(), keys) {
			c.Error("the cluster has new keys, so its logins and tokens are invalid")
		}
		c.signal(c.coordinator.cmd, syscall.SIGTERM)
		c.awaitExit(c.coordinator, 0)
	})
}

const throwawayKeysNotice = "The private keys and tokens in this folder were made only for tests. They protect nothing.\n"

// writeRecordingTime saves the time for the tests that continue from a fixture with a simulated clock.
func (w *testEnv) writeRecordingTime() { w.write("recorded-at", time.Now().UTC().Format(time.RFC3339)) }

// The fixture contains a cluster's keys, a token for a person and one for workers, and the login and the worker's
// certificate that these were exchanged for. They expire, so package identity tests them with a simulated clock.
func TestRecord_Credentials(t *testing.T) {
	w := newRecordingEnv(t, "credentials")
	w.write("README", throwawayKeysNotice)
	w.extraEnv = append(w.extraEnv, "XDG_STATE_HOME="+w.path("state"))
	w.runOK("admin", "certs", "pki")
	c := w.newRecordedCluster("--pki", "pki", "--share-store")
	c.write("server", c.serverAddress())
	c.write("gossip", c.gossipAddress())

	c.write("client.token", c.runOK("admin", "token", "create", "--pki", "pki", "--role", "client", "--name", "analyst", "--group", "data"))
	c.write("worker.token", c.runOK("admin", "token", "create", "--pki", "pki", "--role", "worker", "--name", "rack-1"))
	c.runOK("login", "client.token")
	c.startRestrictedWorker(c.binary, "w1", "--token", strings.TrimSpace(c.read("worker.token")))
	c.awaitWorkerReady("w1")
	c.crash()
	c.remove("store")
	c.writeRecordingTime()
}
