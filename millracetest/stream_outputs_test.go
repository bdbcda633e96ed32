//go:build cgo

package millracetest_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/apache/arrow-go/v18/arrow/ipc"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/millracetest"
	"github.com/millrace/millrace/worker"
)

// appendedJob is a stream whose input is one sale at a time.
type appendedJob struct {
	t        *testing.T
	client   *api.Client
	id       string
	producer *api.Producer
	token    []byte
}

func submitAppended(t *testing.T, cluster *millracetest.Cluster, spec string) *appendedJob {
	id := must.Get(cluster.Client.Submit(t.Context(), parseSpec(`source {stdin: true} follow {} `+spec), "")).GetId()
	return &appendedJob{t: t, client: cluster.Client, id: id, producer: must.Get(cluster.Client.Producer(t.Context(), id, "test"))}
}

func (j *appendedJob) appendSale(cents int) {
	must.OK(j.t, j.producer.Append(j.t.Context(), fmt.Appendf(nil, `{"item":"a","cents":%d}`+"\n", cents), j.producer.Position()+1))
}

// nextCommit waits for the next commit. It returns "" if the stream is done instead.
func (j *appendedJob) nextCommit() (string, error) {
	for commit, err := range j.client.Follow(j.t.Context(), j.id, j.token) {
		if err == nil {
			j.token = commit.Token
		}
		return string(commit.Data), err
	}
	return "", nil
}

func (j *appendedJob) wantCommit(want string) {
	j.t.Helper()
	if got, err := j.nextCommit(); err != nil || strings.Join(strings.Fields(got), " ") != want {
		j.t.Fatalf("got the commit %q, %v; want %q", got, err, want)
	}
}

// waitUntil waits for a state of the job, and fails if the job ends in another.
func (j *appendedJob) waitUntil(want pb.JobState) {
	j.t.Helper()
	var last *pb.Job
	for job, err := range j.client.Watch(j.t.Context(), j.id) {
		must.OK(j.t, err)
		if last = job; job.GetState() == want {
			return
		}
	}
	j.t.Fatalf("the job is %v, want %v: %v", last.GetState(), want, last.GetFailure())
}

func (j *appendedJob) endInput() {
	j.t.Helper()
	must.OK(j.t, j.producer.EndInput(j.t.Context()))
	j.waitUntil(pb.JobState_JOB_STATE_DONE)
}

func TestStream_EachCommitDecodesAlone(t *testing.T) {
	cluster := startCluster(t, millracetest.Config{SQL: true, AllowCommands: []string{"*"}})
	const query = `stages {sql: "SELECT cents FROM input"} `
	for spec, format := range map[string]string{
		query + `sink {format: FORMAT_CSV}`: "cents %d",
		`stages {command: "cut -c21"}`:      "%d",
	} {
		job := submitAppended(t, cluster, spec)
		for cents := range 2 {
			job.appendSale(cents)
			job.wantCommit(fmt.Sprintf(format, cents))
		}
		job.endInput()
		job.wantCommit("")
	}

	job := submitAppended(t, cluster, query+`sink {format: FORMAT_ARROW}`)
	for cents := range 2 {
		job.appendSale(cents)
		reader := must.Get(ipc.NewReader(strings.NewReader(must.Get(job.nextCommit()))))
		if !reader.Next() || reader.RecordBatch().Column(0).ValueStr(0) != fmt.Sprint(cents) || reader.Next() || reader.Err() != nil {
			t.Errorf("commit %d is not an Arrow stream with one batch: %v", cents, reader.Err())
		}
	}
	job.endInput()
}

func TestStream_EndsWithoutAnyInput(t *testing.T) {
	cluster := startCluster(t, millracetest.Config{SQL: true, AllowCommands: []string{"*"}}, worker.Map("double", double))
	for _, spec := range []string{`stages {function: "double"}`, `stages {command: "cat"}`, `stages {sql: "FROM input"}`} {
		job := submitAppended(t, cluster, spec)
		job.endInput()
		job.wantCommit("")
	}

	job := submitAppended(t, cluster, `stages {sql: "SELECT item FROM input"}`)
	must.OK(t, job.producer.EndInput(t.Context()))
	if _, err := job.nextCommit(); err == nil || !strings.Contains(err.Error(), "ended before its first record") {
		t.Errorf("got %v for a query over unknown columns", err)
	}
}

// Each job's input begins at position 0, so the second job must not continue at the offsets that the first has left.
func TestStream_AppendsToFolder(t *testing.T) {
	folder := t.TempDir()
	cluster := startCluster(t, millracetest.Config{SQL: true, DataRoots: []string{folder}})
	for cents := range 2 {
		job := submitAppended(t, cluster, fmt.Sprintf(`stages {sql: "SELECT cents FROM input"} sink {files {folder: %q} format: FORMAT_JSON}`, folder+"/out"))
		job.appendSale(cents)
		job.endInput()
	}

	var got []byte
	for _, name := range must.Get(filepath.Glob(folder + "/out/*.json*")) {
		got = append(got, must.Get(os.ReadFile(name))...)
	}
	if len(bytes.Fields(got)) != 2 || !bytes.Contains(got, []byte(`{"cents":0}`)) || !bytes.Contains(got, []byte(`{"cents":1}`)) {
		t.Errorf("the folder has %q", got)
	}
}

func TestStream_RetryContinuesAfterLastCommit(t *testing.T) {
	var isBroken atomic.Bool
	cluster := startCluster(t, millracetest.Config{}, worker.Map("copy", func(_ context.Context, s sale, emit func(string)) error {
		if isBroken.Load() {
			return errors.New("broken")
		}
		emit(fmt.Sprint(s.Cents))
		return nil
	}))
	for checkpoints := range 2 {
		isBroken.Store(false)
		job := submitAppended(t, cluster, fmt.Sprintf(`stages {function: "copy"} retries: 0 limits {max_bad {records: %d}}`, checkpoints))
		job.appendSale(1)
		job.wantCommit("1")
		if checkpoints > 0 { // a dead letter ends the lease at once
			must.OK(t, job.producer.Append(t.Context(), []byte("not a sale\n"), job.producer.Position()+1))
			for j, err := range cluster.Client.Watch(t.Context(), job.id) {
				must.OK(t, err)
				if j.GetStats().GetBatchesDone() > 0 {
					break
				}
			}
		}
		job.appendSale(2)
		job.wantCommit("2")

		isBroken.Store(true)
		job.appendSale(3)
		job.waitUntil(pb.JobState_JOB_STATE_FAILED)
		if _, err := job.nextCommit(); err == nil {
			t.Error("the reader of a failed stream gets no error")
		}

		isBroken.Store(false)
		must.Get(cluster.Client.Retry(t.Context(), job.id))
		job.wantCommit("3")
		job.appendSale(4)
		must.OK(t, job.producer.EndInput(t.Context()))
		job.wantCommit("4")
		job.wantCommit("")
	}
}
