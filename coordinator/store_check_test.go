package coordinator

import (
	"bytes"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
	"github.com/millrace/millrace/internal/tests/must"
)

// wantFindings fails the test unless CheckStore names exactly these objects.
func (w *testCoordinator) wantFindings(when string, objects ...string) {
	w.Helper()
	synctest.Wait()
	report, err := CheckStore(w.ctx, w.store)
	must.OK(w, err)
	var got []string
	for _, f := range report.Findings {
		got = append(got, f.Object)
	}
	if !slices.Equal(got, objects) {
		w.Errorf("%s: Check found %v, want %v", when, report.Findings, objects)
	}
}

func TestCheckStore_FindsLostUploads(t *testing.T) {
	short := writeUploadFiles(t, "first", "second")
	// This list is so long that it is kept in the job's spec in the store.
	long := append(slices.Clone(short), slices.Repeat(short[2:], 2_000)...)
	for _, files := range [][]*pb.Upload{short, long} {
		synctest.Test(t, func(t *testing.T) {
			w := newTestCoordinator(t, &fakeNetwork{}, durableConfig(store.NewMemory(), firstAddress))
			defer w.close()
			abandoned, err := w.client.Submit(w.ctx, newSpec(withoutSource), "", api.With(files))
			must.OK(w, err)
			w.wantFindings("before the upload")
			_, err = w.client.Cancel(w.ctx, abandoned.GetId(), "")
			must.OK(w, err)
			job, err := w.client.Submit(w.ctx, newSpec(withoutSource), "", api.With(files))
			must.OK(w, err)
			must.OK(w, w.client.Upload(w.ctx, job.GetId(), files, nil))
			w.wantFindings("after the upload")

			missing, shrunk := jobdata.UploadName(2, 0), jobdata.UploadName(2, 1)
			must.OK(w, w.store.Delete(w.ctx, missing))
			must.OK(w, w.store.Delete(w.ctx, shrunk))
			must.OK(w, w.store.Create(w.ctx, shrunk, strings.NewReader("sec")))
			w.wantFindings("a live job", missing, shrunk)
			_, err = w.client.Cancel(w.ctx, job.GetId(), "")
			must.OK(w, err)
			w.wantFindings("a job that can be retried", missing, shrunk)
			must.OK(w, w.client.Remove(w.ctx, job.GetId()))
			w.wantFindings("a removed job")
		})
	}
}

// The releases' stores contain every kind of object, and operators trust a backup only if it passes the check.
func TestCheckStore_AcceptsStoresOfReleases(t *testing.T) {
	logs := must.Get(filepath.Glob("../internal/tests/e2e/testdata/releases/*/*/*/log"))
	if len(logs) == 0 {
		t.Fatal("no fixture has a store")
	}
	for _, log := range logs {
		files, s := os.DirFS(filepath.Dir(log)), store.NewMemory()
		must.OK(t, fs.WalkDir(files, ".", func(name string, entry fs.DirEntry, err error) error {
			if err != nil || entry.IsDir() {
				return err
			}
			return s.Create(t.Context(), name, bytes.NewReader(must.Get(fs.ReadFile(files, name))))
		}))
		if report, err := CheckStore(t.Context(), s); err != nil || len(report.Findings) > 0 {
			t.Errorf("%s: %v, %v", filepath.Dir(log), report.Findings, err)
		}
	}
}

func TestCheckStore_FindsDamagedSpec(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newTestCoordinator(t, &fakeNetwork{}, durableConfig(store.NewMemory(), firstAddress))
		defer w.close()
		_, err := w.client.Submit(w.ctx, largeSpec(), "")
		must.OK(w, err)
		name := w.listJobObjects()[0]
		content, err := store.ReadAll(w.ctx, w.store, name, 0, -1)
		must.OK(w, err)
		must.OK(w, w.store.Delete(w.ctx, name))
		w.wantFindings("a missing spec", name)
		must.OK(w, w.store.Create(w.ctx, name, strings.NewReader(strings.Repeat("x", len(content)))))
		w.wantFindings("a changed spec", name)
	})
}
