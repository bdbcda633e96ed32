package sources

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
)

func acceptAnySample([]byte, string) bool { return true }

func TestSample_JoinsFilesWithEqualHeaders(t *testing.T) {
	for _, c := range []struct {
		files  []string
		want   string
		checks int
	}{
		{[]string{"x,y\n1,2\n", "x,y\n3,4\n"}, "x,y\n1,2\n", 1},
		{[]string{"{\"x\":1}\n", "{}\n", "{\"y\":2}\n"}, "{\"x\":1}\n{}\n{\"y\":2}\n", 2},
		{[]string{"# log\nx,y\n1,\n", "z\n3\n", "# log\nx,y\n", "# log\nx,y\n,2\n"}, "# log\nx,y\n1,\n,2\n", 2},
		{[]string{"x\n", "x,y\n1,\n", "x,y\n,2\n"}, "x,y\n1,\n,2\n", 3},
	} {
		synctest.Test(t, func(t *testing.T) {
			f := &folderFixture{T: t, folder: t.TempDir()}
			for i, text := range c.files {
				f.write(fmt.Sprint(i), 0, text)
			}
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()

			checks := 0
			text, _, err := (&FileSource{Spec: &pb.Source{Files: []string{f.folder}}}).Sample(ctx, func(text []byte, _ string) bool {
				checks++
				return strings.Contains(string(text), "1") && strings.Contains(string(text), "2")
			})
			if string(text) != c.want || checks != c.checks {
				t.Errorf("%q: got %q after %d checks, want %q after %d (%v)", c.files, text, checks, c.want, c.checks, err)
			}
		})
	}
}

func TestSample_ReportsFilesLostWhileWaiting(t *testing.T) {
	for name, c := range map[string]struct {
		change   func(*folderFixture)
		skipsOld bool
		want     string
	}{
		"rotated away":     {change: func(f *folderFixture) { f.rename("app.csv", "old") }, want: "app.csv"},
		"overwritten":      {change: func(f *folderFixture) { f.write("app.csv", os.O_TRUNC, "k,v\nb,\nc,\n") }, want: "app.csv"},
		"rotated in glob":  {change: func(f *folderFixture) { f.rename("app.csv", "app.csv.1") }},
		"grown":            {change: func(f *folderFixture) { f.write("app.csv", os.O_APPEND, "b,\n") }},
		"skipped by since": {change: func(f *folderFixture) { f.rename("app.csv", "old") }, skipsOld: true},
	} {
		synctest.Test(t, func(t *testing.T) {
			f := &folderFixture{T: t, folder: t.TempDir()}
			f.write("app.csv", 0, "k,v\na,\n")
			got := ""
			source := &FileSource{
				Spec:              &pb.Source{Files: []string{filepath.Join(f.folder, "app*")}},
				OnSampledFileLost: func(name string) { got += filepath.Base(name) },
			}
			if c.skipsOld {
				if _, err := source.Since(t.Context(), time.Now()); err != nil {
					t.Fatal(err)
				}
			}

			ctx, cancel := context.WithTimeout(t.Context(), 2*listInterval)
			defer cancel()
			time.AfterFunc(listInterval/10, func() { c.change(f) })
			_, _, err := source.Sample(ctx, func([]byte, string) bool { return false })
			if got != c.want {
				t.Errorf("%s: reported %q as lost, want %q (%v)", name, got, c.want, err)
			}
		})
	}
}
