//go:build unix

package e2e

// These fixtures are the stores of clusters whose jobs are planned but unfinished, so that later workers run the
// release's plans; see upgrade_helpers_test.go. The tests use the API, because each command costs a process.

import (
	"context"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/apache/arrow-go/v18/parquet"
	"github.com/apache/arrow-go/v18/parquet/file"
	"github.com/apache/arrow-go/v18/parquet/schema"
	"google.golang.org/protobuf/types/known/fieldmaskpb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/must"
)

// apiCluster is a cluster with a client, whose calls end when the cluster's wait timeout has passed twice.
type apiCluster struct {
	*cluster
	client *api.Client
	ctx    context.Context
}

func (c *cluster) withAPI() apiCluster {
	ctx, cancel := context.WithTimeout(c.Context(), 2*c.waitTimeout)
	c.Cleanup(cancel)
	return apiCluster{c, c.dialAPI(), ctx}
}

// parseJob parses a job file, in which $DIR stands for the fixture's folder.
func (w *testEnv) parseJob(job string) *pb.JobSpec {
	w.Helper()
	spec, err := api.ParseJob([]byte(strings.ReplaceAll(job, "$DIR", w.dir)), "job.yaml")
	must.OK(w, err)
	return spec
}

// submitJob submits a job that doesn't expire soon, and saves its ID under a name.
func (c apiCluster) submitJob(name, job string) string {
	c.Helper()
	submitted, err := c.client.Submit(c.ctx, c.parseJob(job), "", api.As("analyst"), api.KeepFor(3650*24*time.Hour))
	must.OK(c, err)
	c.write("ids/"+name, submitted.GetId())
	return submitted.GetId()
}

// awaitState waits until a job has the given state, and fails if it ends in another one.
func (c apiCluster) awaitState(id string, want pb.JobState) {
	c.Helper()
	for job, err := range c.client.Watch(c.ctx, id) {
		if job.GetState() == want {
			return
		}
		if err != nil || api.Ended(job.GetState()) {
			c.Fatalf("job %s never became %s: %v, %v\n%s", id, want, job, err, c.logs())
		}
	}
}

// wantResult checks the result of the job whose ID is saved under a name.
func (c apiCluster) wantResult(name, want string) {
	c.Helper()
	var got []byte
	result, err := c.client.Result(c.ctx, c.read("ids/"+name), api.AllowPartial())
	if err == nil {
		defer result.Close()
		got, err = io.ReadAll(result)
	}
	if err != nil || string(got) != want {
		c.Errorf("the job %s returned %q, %v; want %q", name, got, err, want)
	}
}

func (c apiCluster) cordon(worker string) {
	c.Helper()
	must.OK(c, second(c.client.Cordon(c.ctx, &pb.WorkerSelector{Names: []string{worker}})))
}

// awaitRows waits until a folder has as many rows as are wanted, or the stream that writes them has ended, and checks them.
func (c apiCluster) awaitRows(id, folder string, want ...string) {
	c.Helper()
	c.eventually(folder+" has all results", func() bool { return len(c.readRows(folder)) >= len(want) || api.Ended(c.job(id).GetState()) })
	c.wantRows(folder, want...)
}

// deployedLabelModule hangs at the numbers from 1000 on until the worker is upgraded.
const deployedLabelModule = `import os
import time


def label(line: str):
    release = os.environ["RELEASE"]
    if int(line) >= 1000 and release == "old":
        time.sleep(600)
    return {"n": int(line), "release": release}
`

const deployedLabelStage = "{function: label, columns: 'n BIGINT, release VARCHAR'}"

// These jobs use the deployed function label. The stream's blanks are its output folder and any further stages.
const (
	deployedFiniteJob = "{source: {records: ['1', '2', '3000', '4000']}, stages: [" + deployedLabelStage + "], sink: {format: csv}, " +
		"batch: {records: 1}, limits: {concurrency: 1}}"
	deployedIncrementalJob = "{source: {files: [$DIR/data/in], format: lines}, incremental: true, stages: [" + deployedLabelStage + ", " +
		"{sql: 'SELECT release, sum(n) AS n FROM input GROUP BY release'}], sink: {format: json, files: {folder: $DIR/data/totals}}}"
	deployedStream = "{source: {files: [$DIR/data/in], format: lines}, follow: {}, stages: [" + deployedLabelStage + ", " +
		"{sql: 'SELECT sum(n) AS n, max(release) AS release FROM input'}%[2]s], if_changed: [keep], " +
		"sink: {format: json, files: {folder: $DIR/data/%[1]s, every: 1s}}}"
)

// startLabelWorker starts a worker that has deployed the function label. Its code is no part of the fixture.
func (c *cluster) startLabelWorker(release string) {
	c.Helper()
	c.write("code/label.py", deployedLabelModule)
	c.workerEnv = append(c.workerEnv, "RELEASE="+release)
	c.startRestrictedWorker(c.inCodeFolder(c.binary), release, "--function", "label=label:label", "--allow-env", "RELEASE",
		"--slots", "8", "--data-root", c.path("data"), "--cache-dir", c.path("cache"))
	c.awaitWorkerReady(release)
}

// A finite job and a stream are running, and an incremental job and a cancelled stream have left bookmarks. Their input
// file is deleted, so its number exists only in the saved totals.
func TestRecord_DeployedFunction(t *testing.T) {
	c := newRecordingEnv(t, "deployed-function").newRecordedCluster("--lease", "3s").withAPI()
	c.write("data/in/1.txt", "21\n")
	c.startLabelWorker("old")
	c.awaitState(c.submitJob("incremental", deployedIncrementalJob), pb.JobState_JOB_STATE_DONE)

	cancelled := c.submitJob("cancelled", fmt.Sprintf(deployedStream, "edited", ""))
	running := c.submitJob("stream", fmt.Sprintf(deployedStream, "running", ""))
	c.awaitRows(cancelled, "data/edited", `{"n":21,"release":"old"}`)
	c.awaitRows(running, "data/running", `{"n":21,"release":"old"}`)
	must.OK(t, second(c.client.Cancel(c.ctx, cancelled, "")))
	c.awaitState(cancelled, pb.JobState_JOB_STATE_CANCELLED)
	c.checkpointStream(running)
	must.OK(t, second(c.client.Resume(c.ctx, running)))

	c.awaitBatchesDone(c.submitJob("finite", deployedFiniteJob), 2)
	c.crash()
	c.remove("data/in/1.txt", "code", "cache", "in-code")
}

// checkpointStream pauses a stream, and waits until its driver has saved a checkpoint.
func (c apiCluster) checkpointStream(id string) {
	c.Helper()
	must.OK(c, second(c.client.Pause(c.ctx, id)))
	c.eventually("the stream has paused", func() bool { return c.job(id).GetStats().GetBatchesRunning() == 0 })
}

func TestUpgrade_ContinuesJobsWithDeployedFunction(t *testing.T) {
	needSQL(t)
	needAnyPython(t)
	forEachRelease(t, "deployed-function", func(w *testEnv) {
		w.write("data/in/2.txt", "300\n")
		c := w.newCluster(0, "--lease", "3s").withAPI()
		c.startLabelWorker("new")
		incremental := c.submitJob("incremental", deployedIncrementalJob)
		edited := c.submitJob("edited", fmt.Sprintf(deployedStream, "edited", ", "+sqlStages("FROM input WHERE n > 21")))

		c.wantResult("finite", "n,release\n1,old\n2,old\n3000,new\n4000,new\n")
		c.awaitState(incremental, pb.JobState_JOB_STATE_DONE)
		c.wantRows("data/totals", `{"release":"old","n":21}`, `{"release":"new","n":300}`)
		totals := []string{`{"n":21,"release":"old"}`, `{"n":321,"release":"old"}`}
		c.awaitRows(c.read("ids/stream"), "data/running", totals...)
		c.awaitRows(edited, "data/edited", totals...)
	})
}

// plannedJobs each read two files in the folder with their name, of which the release has processed only the first.
var plannedJobs = []struct {
	name, sourceOptions, stage, resultFormat string
	files                                    []string
	want                                     string
}{
	{"decimal-commas", "format: csv", sqlStages("SELECT 2 * price AS v FROM input"), "csv",
		[]string{"k;price\na;9,75\n", "k;price\nb;1.500\nc;1.250,5\n"}, "v\n19.5\n3000.0\n2501.0\n"},
	{"repeated-header", "format: csv, all_text: true", sqlStages("SELECT k || n AS v FROM input"), "csv",
		[]string{"k,n\na,1\n", "k,n\nb,2\nk,n\nc,3\n"}, "v\na1\nb2\nc3\n"},
	// Spark's legacy calendar stores 1000-03-01 as the day -354220.
	{"spark-calendar", "format: parquet", sqlStages("SELECT day FROM input"), "csv",
		[]string{parquetWithDay(18262, sparkLegacyKey, ""), parquetWithDay(-354220, sparkLegacyKey, "")}, "day\n2020-01-01\n1000-03-01\n"},
	{"pandas-index", "format: parquet", sqlStages("SELECT id, day FROM input"), "csv",
		[]string{parquetWithDay(0, "pandas", pandasRangeIndex(7)), parquetWithDay(1, "pandas", pandasRangeIndex(8))},
		"id,day\n7,1970-01-01\n8,1970-01-02\n"},
	{"json-rows", "format: lines", "{function: tagged}", "json", []string{"first\n", "second\n"},
		`{"line":"first","place":{"region":"eu"},"bytes":"YWL/"}` + "\n" + `{"line":"second","place":{"region":"eu"},"bytes":"YWL/"}` + "\n"},
	{"whole-files", "format: files", "{function: reverse}", "lines", []string{"abc", "def"}, "cba\nfed\n"},
}

const sparkLegacyKey = "org.apache.spark.legacyDateTime"

// pandasRangeIndex returns pandas' metadata for one row whose index id is stored in no column.
func pandasRangeIndex(id int) string {
	return fmt.Sprintf(`{"index_columns": [{"kind": "range", "name": "id", "start": %d, "stop": %d, "step": 1}]}`, id, id+1)
}

// parquetWithDay returns a Parquet file with one value in the column day, and one entry of metadata.
func parquetWithDay(day int32, key, value string) string {
	column := must.Get(schema.NewPrimitiveNodeLogical("day", parquet.Repetitions.Required, schema.DateLogicalType{}, parquet.Types.Int32, 0, -1))
	var text strings.Builder
	writer := file.NewParquetWriter(&text, must.Get(schema.NewGroupNode("schema", parquet.Repetitions.Required, schema.FieldList{column}, -1)))
	must.Do(writer.AppendKeyValueMetadata(key, value))
	chunk := must.Get(must.Get(writer.AppendRowGroupChecked()).NextColumn())
	must.Get(chunk.(*file.Int32ColumnChunkWriter).WriteBatch([]int32{day}, nil, nil))
	must.Do(writer.Close())
	return text.String()
}

// Two workers have their own copies of the input, so the plans contain the fingerprints of the files.
func TestRecord_Plans(t *testing.T) {
	c := newRecordingEnv(t, "plans").newRecordedCluster("--lease", "3s").withAPI()
	for _, job := range plannedJobs {
		for i, content := range job.files {
			c.write(fmt.Sprintf("data/%s/%d", job.name, i), content)
		}
	}
	c.runShell("cp -r data copy")
	functions := filepath.Join(filepath.Dir(millraceBinary), "functions")
	c.writeScript("with-copy", "#!/bin/sh\nexec unshare --map-root-user --mount sh -c 'mount --bind copy data && exec \"$@\"' sh "+functions+` "$@"`)
	for name, program := range map[string]string{"original": functions, "copy": c.path("with-copy")} {
		c.startRestrictedWorker(program, name, "--data-root", c.path("data"))
		c.awaitWorkerReady(name)
	}

	var ids []string
	for _, job := range plannedJobs {
		const text = "{source: {files: [$DIR/data/%s], %s}, stages: [%s], sink: {format: %s}, batch: {files: 1, delay: 1h}}"
		id := c.submitJob(job.name, fmt.Sprintf(text, job.name, job.sourceOptions, job.stage, job.resultFormat))
		c.awaitBatchesDone(id, 1)
		ids = append(ids, id)
	}

	// Lift the delays when no worker can take the other batches.
	c.cordon("original")
	c.cordon("copy")
	for _, id := range ids {
		lift := &pb.UpdateJobRequest{Id: id, Changes: &pb.JobSpec{}, UpdateMask: &fieldmaskpb.FieldMask{Paths: []string{"batch.delay"}}}
		must.OK(t, second(c.client.Update(c.ctx, lift)))
		if done := c.job(id).GetStats().GetBatchesDone(); done != 1 {
			t.Fatalf("job %s has finished %d batches, want 1", id, done)
		}
	}
	c.crash()
	c.remove("copy", "with-copy")
}

// The first files are gone, so no job can be planned again. The others have new times, as a third copy would.
func TestUpgrade_RunsStoredPlans(t *testing.T) {
	needSQL(t)
	forEachRelease(t, "plans", func(w *testEnv) {
		for _, job := range plannedJobs {
			w.remove("data/" + job.name + "/0")
			must.OK(w, os.Chtimes(w.path("data/"+job.name+"/1"), objectTime, objectTime))
		}
		c := w.newCluster(0, "--lease", "3s").withAPI()
		c.startRestrictedWorker(functionsBinary, "new", "--data-root", c.path("data"))
		for _, job := range plannedJobs {
			c.wantResult(job.name, job.want)
		}
	})
}
