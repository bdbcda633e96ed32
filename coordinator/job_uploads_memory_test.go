package coordinator

import (
	"bytes"
	"context"
	"crypto/sha256"
	"io"
	"os"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/encoding/prototext"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
	"github.com/millrace/millrace/internal/tests/must"
)

// hookedReader calls a function once, when the client has hashed the data and is halfway through sending it.
type hookedReader struct {
	io.ReadSeeker
	bytesUntilHook int
	hook           func()
}

func dataWithHook(content []byte, hook func()) api.Data {
	return api.FromReader("", &hookedReader{bytes.NewReader(content), len(content) * 3 / 2, sync.OnceFunc(hook)})
}

func (r *hookedReader) Read(into []byte) (int, error) {
	n, err := r.ReadSeeker.Read(into)
	r.bytesUntilHook -= n
	if r.bytesUntilHook < 0 {
		r.hook()
	}
	return n, err
}

// largeData is too large for inline records, and is sent in several messages.
func largeData() []byte { return bytes.Repeat([]byte(strings.Repeat("x", 199)+"\n"), 10_000) }

// wantStartedWithData fails the test unless the first job has started, and its only upload has the given content.
func (w *testCoordinator) wantStartedWithData(job *pb.Job, want []byte) {
	w.Helper()
	if job.GetUploading() || job.GetState() != pb.JobState_JOB_STATE_PLANNING {
		w.Errorf("the job has not started: %v", job)
	}
	frames, err := jobdata.OpenRange(w.ctx, w.store, jobdata.UploadName(1, 0), 0, -1)
	must.OK(w, err)
	defer frames.Close()
	if got, err := io.ReadAll(frames.ContentReader()); err != nil || !bytes.Equal(got, want) {
		w.Errorf("the store has %d bytes (%v), want the %d that were submitted", len(got), err, len(want))
	}
}

func TestMemoryUpload_ContinuesAfterFailover(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		network, shared := &fakeNetwork{}, store.NewMemory()
		first := newTestCoordinator(t, network, durableConfig(shared, firstAddress))
		defer first.close()
		must.Get(first.client.List(first.ctx, 0))
		second := newTestCoordinator(t, network, durableConfig(shared, secondAddress))
		defer second.close()
		client := must.Get(api.Dial(firstAddress+","+secondAddress, api.WithGRPC(network.options()...)))
		defer client.Close()

		job, err := client.SubmitData(second.ctx, newSpec(withoutSource), "", dataWithHook(largeData(), first.kill))
		must.OK(second, err)
		second.wantStartedWithData(must.Get(second.client.Get(second.ctx, job.GetId())), largeData())
		if jobs := must.Get(client.List(second.ctx, 0)); len(jobs) != 1 {
			t.Errorf("got %d jobs, want 1", len(jobs))
		}
	})
}

// Repeating a key completes an interrupted upload, whether its job still waits or has given up.
func TestMemoryUpload_KeyCompletesInterruptedUpload(t *testing.T) {
	for _, pause := range []time.Duration{time.Second, 20 * time.Minute} {
		withCoordinator(t, Config{}, func(w *testCoordinator) {
			ctx, cancel := context.WithCancel(w.ctx)
			defer cancel()
			interrupted, err := w.client.SubmitData(ctx, newSpec(withoutSource), "k", dataWithHook(largeData(), cancel))
			w.wantError("the interrupted call", err, api.Cancelled)
			time.Sleep(pause)

			job, err := w.client.SubmitData(w.ctx, newSpec(withoutSource), "k", api.FromBytes("", largeData()))
			if must.OK(w, err); job.GetId() != interrupted.GetId() {
				t.Errorf("got job %s, want %s", job.GetId(), interrupted.GetId())
			}
			w.wantStartedWithData(job, largeData())
		})
	}
}

func TestMemoryUpload_RefusesDataThatChanges(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		content := largeData()
		_, err := w.client.SubmitData(w.ctx, newSpec(withoutSource), "", dataWithHook(content, func() { content[len(content)-2] = 'y' }))
		w.wantViolations("changed data", err, "data")
	})
}

// Data of the same name and size must not get the earlier job's result.
func TestMemoryUpload_HashDistinguishesSubmissions(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		for field, request := range map[string]*pb.SubmitJobRequest{"key": {Key: "k"}, "request_id": {RequestId: "r"}} {
			submit := func(content string) (*pb.SubmitJobResponse, error) {
				sum := sha256.Sum256([]byte(content))
				request.Spec = newSpec(withoutSource)
				request.Uploads = []*pb.Upload{{SizeBytes: int64(len(content)), Sha256: sum[:]}}
				return pb.NewJobServiceClient(w.conn).SubmitJob(w.ctx, request)
			}
			must.Get(submit(`{"cents":11}`))
			if again := must.Get(submit(`{"cents":11}`)); !again.GetExisted() {
				t.Errorf("the same %s and data added a second job", field)
			}
			_, err := submit(`{"cents":22}`)
			w.wantViolations("other data", err, field)
		}
	})
}

// A name's folder is part of the data: it appears in the column filename, and may define partition columns.
func TestMemoryUpload_FolderDistinguishesSubmissions(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		must.Get(w.client.SubmitData(w.ctx, newSpec(withoutSource), "k", api.FromBytes("d=1/x.jsonl", []byte("{}"))))
		_, err := w.client.SubmitData(w.ctx, newSpec(withoutSource), "k", api.FromBytes("d=2/x.jsonl", []byte("{}")))
		w.wantViolations("another folder", err, "key")
	})
}

func TestMemoryUpload_RefusesAmbiguousRequests(t *testing.T) {
	const cat = `stages {command: "cat"}`
	hash := `sha256: "` + strings.Repeat("h", sha256.Size) + `"`
	table := hash + ` table: true table_name: `
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		for _, c := range []struct{ spec, upload, want string }{
			{``, `size_bytes: 1`, "uploads[0].sha256"},
			{``, `modified_unix_nanos: 1`, "uploads[0].sha256"},
			{`source {files: "/o"}`, `path: "/o" name: "o"`, "uploads[0].sha256"},
			{`source {files: "/a"} tables {key: "o" value: "/o"}`, `path: "/o" name: "o" table: true table_name: "o"`, "uploads[0].sha256"},
			{``, hash + ` name: "../o"`, "uploads[0].name"},
			{`source {files: "/a"}`, hash + ` program: true`, "uploads[0].name"},
			{`source {files: "/a"}`, hash + ` table: true`, "uploads[0].table_name"},
			{`source {files: "/a"}`, hash, "spec.source"},
			{`source {records: "a"}`, hash + ` path: "/o" name: "o"`, "spec.source"},
			{``, hash + `} uploads {same_as: 1 ` + strings.Replace(hash, "hh", "hx", 1), "uploads[1].same_as"},
			{`source {files: "/a"} tables {key: "t" value: "/t"}`, table + `"t"`, "uploads[0].table_name"},
			{`source {files: "/a"} tables {key: "T" value: "/t"}`, table + `"t"`, "uploads[0].table_name"},
			{`source {files: "/a"}`, table + `"T"} uploads {` + table + `"t"`, "uploads[1].table_name"},
			{`follow {}`, hash, "spec.follow"},
			{`incremental: true bookmark: "b"`, hash, "spec.incremental"},
		} {
			text := "spec {" + cat + c.spec + "} uploads {" + c.upload + "}"
			r := &pb.SubmitJobRequest{}
			must.OK(w, prototext.Unmarshal([]byte(text), r))
			_, err := pb.NewJobServiceClient(w.conn).SubmitJob(w.ctx, r)
			w.wantViolations(text, err, c.want)
		}
	})
}

func TestMemoryUpload_OversizedRecordsPointToUploads(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		spec := newSpec(func(s *pb.JobSpec) { s.Source = &pb.Source{Records: strings.Fields(string(largeData()))} })
		_, unary := pb.NewJobServiceClient(w.conn).SubmitJob(w.ctx, &pb.SubmitJobRequest{Spec: spec})
		_, chunked := w.client.Submit(w.ctx, spec, "")
		for _, err := range []error{unary, chunked} {
			if e := w.wantError("2 MB of records", err, api.Invalid); !strings.Contains(e.Message, "SubmitJobRequest.uploads") {
				t.Errorf("the error doesn't mention uploads: %v", e)
			}
		}
	})
}

// Reproducible builds set the time of every file to 0. The client must hash even those that it would otherwise skip.
func TestUpload_HashesFilesWithoutModificationTime(t *testing.T) {
	files := writeUploadFiles(t, "first")
	must.OK(t, os.Chtimes(files[0].GetPath(), time.Time{}, time.Unix(0, 0)))
	for _, f := range files {
		f.ModifiedUnixNanos = 0
	}
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		job, err := w.client.Submit(w.ctx, newSpec(withoutSource), "", api.With(files))
		must.OK(w, err)
		must.OK(w, w.client.Upload(w.ctx, job.GetId(), files, nil))
	})
}
