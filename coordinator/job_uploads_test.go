package coordinator

import (
	"context"
	"errors"
	"iter"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
	"github.com/millrace/millrace/internal/tests/must"
)

// writeUploadFiles writes a file for each text, and returns their uploads. It appends an extra upload that duplicates
// the first file.
func writeUploadFiles(t *testing.T, texts ...string) []*pb.Upload {
	t.Helper()
	var files []*pb.Upload
	for i, text := range texts {
		path := filepath.Join(t.TempDir(), "file")
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		info, err := os.Stat(path)
		if err != nil {
			t.Fatal(err)
		}
		files = append(files, &pb.Upload{Path: path, Name: string(rune('a' + i)), SizeBytes: info.Size(), ModifiedUnixNanos: info.ModTime().UnixNano()})
	}
	again := &pb.Upload{Path: files[0].GetPath(), Name: "again", SizeBytes: files[0].GetSizeBytes(), ModifiedUnixNanos: files[0].GetModifiedUnixNanos(), SameAs: 1}
	return append(files, again)
}

// withoutSource changes a spec so that the job's uploads form its source.
func withoutSource(spec *pb.JobSpec) { spec.Source = nil }

// A job waits for its uploaded files. Each file is stored once, and is deleted with the job.
func TestUpload_JobWaitsForAllFiles(t *testing.T) {
	files := writeUploadFiles(t, "first", strings.Repeat("second", 100_000), "")
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		f := w.attach("w1", 1)
		f.sendCredit(10)
		job, err := w.client.Submit(w.ctx, newSpec(withoutSource), "k", api.With(files))
		must.OK(w, err)
		if !job.GetUploading() {
			t.Errorf("the job does not wait for its uploads: %v", job)
		}
		_, err = pb.NewJobServiceClient(w.conn).StartJob(w.ctx, &pb.StartJobRequest{Id: job.GetId()})
		w.wantError("a start without files", err, api.Conflict)
		again, err := w.client.Submit(w.ctx, newSpec(withoutSource), "k", api.With(files))
		if must.OK(w, err); again.GetId() != job.GetId() {
			t.Errorf("the repeated submission got job %s, want %s", again.GetId(), job.GetId())
		}
		w.wantError("a start without all files", w.client.Upload(w.ctx, job.GetId(), files[:1], nil), api.Conflict)
		sent := make(chan int64, 100)
		must.OK(w, w.client.Upload(w.ctx, job.GetId(), files, func(n int64) { sent <- n }))
		// Repeat the call, as a client would after a lost answer.
		must.OK(w, w.client.Upload(w.ctx, job.GetId(), nil, nil))
		close(sent)
		total := int64(0)
		for n := range sent {
			total += n
		}
		if total != 600_005 {
			t.Errorf("sent %d bytes, want 600,005", total)
		}
		f.reportPlan(newPlan(1))
		f.nextGrants(1)
		for _, c := range f.contexts {
			if len(c.GetUploads()) != len(files) || c.GetUploads()[3].GetSameAs() != 1 {
				t.Errorf("the worker got the uploads %v", c.GetUploads())
			}
		}
		id := "jobs/1/upload/"
		if got := w.listJobObjects(); !slices.Equal(got, []string{id + "0", id + "1", id + "2"}) {
			t.Errorf("got the objects %v, want 3 uploads", got)
		}
		_, err = w.client.Cancel(w.ctx, job.GetId(), "enough")
		must.OK(w, err)
		w.wantError("a file for a job that has ended", w.client.Upload(w.ctx, job.GetId(), files, nil), api.Conflict)
		must.OK(w, w.client.Remove(w.ctx, job.GetId()))
		time.Sleep(time.Second)
		if got := w.listJobObjects(); len(got) > 0 {
			t.Errorf("objects of the removed job remain: %v", got)
		}
	})
}

// A slow upload keeps its job alive. An abandoned upload fails the job, and the job's files are deleted.
func TestUpload_InactivityFailsJob(t *testing.T) {
	files := writeUploadFiles(t, "first", "second")
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		job, err := w.client.Submit(w.ctx, newSpec(withoutSource), "", api.With(files))
		must.OK(w, err)
		service := pb.NewJobServiceClient(w.conn)
		stream, err := service.UploadFile(w.ctx)
		must.OK(w, err)
		// Send the file slowly, in five steps.
		for range 5 {
			must.OK(w, stream.Send(&pb.UploadFileRequest{Id: job.GetId(), Data: []byte("f")}))
			time.Sleep(8 * time.Minute)
		}
		if now, err := w.client.Get(w.ctx, job.GetId()); err != nil || !now.GetUploading() {
			t.Errorf("after a slow upload: got the job %v, %v, want it still uploading", now, err)
		}
		last := w.client.Upload(w.ctx, job.GetId(), files[:1], nil)
		w.wantError("a start without all files", last, api.Conflict)
		if len(w.listJobObjects()) != 1 {
			t.Errorf("got the objects %v, want one", w.listJobObjects())
		}
		time.Sleep(20 * time.Minute)
		failed, err := w.client.Get(w.ctx, job.GetId())
		if must.OK(w, err); !strings.Contains(failed.GetFailure().GetMessage(), "uploaded nothing for 10m0s") {
			t.Errorf("got the job %v, want it failed by the upload timeout", failed)
		}
		_, err = stream.CloseAndRecv()
		w.wantError("the rest of a file", err, api.Conflict)
		if got := w.listJobObjects(); len(got) > 0 {
			t.Errorf("objects of the failed job remain: %v", got)
		}
	})
}

func TestUpload_RefusesInvalidFiles(t *testing.T) {
	files := writeUploadFiles(t, "first", "second")
	withCoordinator(t, Config{MaxUploadBytes: 11}, func(w *testCoordinator) {
		for what, change := range map[string]func([]*pb.Upload) []*pb.Upload{
			"too many bytes": func(f []*pb.Upload) []*pb.Upload {
				return append(f, &pb.Upload{Path: "/x", Name: "x", ModifiedUnixNanos: 1, SizeBytes: 1})
			},
			"a sum that overflows": func(f []*pb.Upload) []*pb.Upload {
				return append(f, &pb.Upload{Path: "/x", Name: "x", ModifiedUnixNanos: 1, SizeBytes: 1<<63 - 1}, &pb.Upload{Path: "/x", Name: "x", ModifiedUnixNanos: 1, SizeBytes: 1<<63 - 1})
			},
			"a negative size":        func(f []*pb.Upload) []*pb.Upload { f[0].SizeBytes = -1; return f },
			"a relative path":        func(f []*pb.Upload) []*pb.Upload { f[0].Path = "x"; return f },
			"a copy of a later file": func(f []*pb.Upload) []*pb.Upload { f[0].SameAs = 2; return f },
			"a copy of a copy":       func(f []*pb.Upload) []*pb.Upload { f[1].SameAs, f[2].SameAs = 1, 2; return f },
			"a program name with ..": func(f []*pb.Upload) []*pb.Upload { f[0].Program, f[0].Name = true, "../x"; return f },
		} {
			_, err := pb.NewJobServiceClient(w.conn).SubmitJob(w.ctx, &pb.SubmitJobRequest{Spec: newSpec(withoutSource), Uploads: change(writeUploadFiles(t, "first", "second"))})
			w.wantError(what, err, api.Invalid)
		}
		job, err := w.client.Submit(w.ctx, newSpec(withoutSource), "", api.With(files))
		must.OK(w, err)
		for what, text := range map[string]string{"a file that grew": "first and more", "a file that shrank": "fir"} {
			stream, err := pb.NewJobServiceClient(w.conn).UploadFile(w.ctx)
			must.OK(w, err)
			must.OK(w, stream.Send(&pb.UploadFileRequest{Id: job.GetId(), Data: []byte(text)}))
			_, err = stream.CloseAndRecv()
			w.wantError(what, err, api.Invalid)
		}
		must.OK(w, os.WriteFile(files[1].GetPath(), []byte("changed"), 0o600))
		err = w.client.Upload(w.ctx, job.GetId(), files, nil)
		if e := w.wantError("a file that has changed", err, api.Invalid); !strings.Contains(e.Message, files[1].GetPath()) || errors.Is(err, os.ErrNotExist) {
			t.Error(e)
		}
	})
}

func TestUpload_MustMatchDeclaredHash(t *testing.T) {
	files := writeUploadFiles(t, "good")
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		job, err := w.client.Submit(w.ctx, newSpec(withoutSource), "", api.With(files))
		must.OK(w, err)
		stream, err := pb.NewJobServiceClient(w.conn).UploadFile(w.ctx)
		must.OK(w, err)
		must.OK(w, stream.Send(&pb.UploadFileRequest{Id: job.GetId(), Data: []byte("evil")}))
		_, err = stream.CloseAndRecv()
		w.wantError("different content", err, api.Invalid)

		must.OK(w, w.store.Create(w.ctx, "jobs/1/upload/0", jobdata.NewUploadEncoder(strings.NewReader("evil"))))
		must.OK(w, w.client.Upload(w.ctx, job.GetId(), files, nil))
		if got, err := jobdata.ReadSingleFrame(w.ctx, w.store, "jobs/1/upload/0", 100); string(got) != "good" {
			t.Errorf("got the stored upload %q, %v, want good", got, err)
		}
	})
}

// listCountingStore is a store that counts how often the uploads are listed. Such listings are costly, because in a
// local folder each listing reads all entries.
type listCountingStore struct {
	store.Store
	uploadListings atomic.Int32
}

func (s *listCountingStore) List(ctx context.Context, prefix, after string) iter.Seq2[store.Object, error] {
	if strings.Contains(prefix, "upload") {
		s.uploadListings.Add(1)
	}
	return s.Store.List(ctx, prefix, after)
}

func TestUpload_ListsStoreOnlyOnce(t *testing.T) {
	files, lists := writeUploadFiles(t, make([]string, 20)...), &listCountingStore{Store: store.NewMemory()}
	withCoordinator(t, Config{Store: lists}, func(w *testCoordinator) {
		job, err := w.client.Submit(w.ctx, newSpec(withoutSource), "", api.With(files))
		must.OK(w, err)
		must.OK(w, w.client.Upload(w.ctx, job.GetId(), files, nil))
		if n := lists.uploadListings.Load(); n != 1 {
			t.Errorf("the uploads were listed %d times, want once", n)
		}
	})
}
