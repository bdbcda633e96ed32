package sources

import (
	"context"
	"fmt"
	"os"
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

func TestSample_FilesRotatedWhileWaitingAreRead(t *testing.T) {
	forEachRotation(t, func(f *folderFixture, style string) {
		f.stop()
		f.write("app.log", 0, "k,v\n1,\n")
		for i, text := range []string{"k,v\n2,\n", "k,v\n3,7\n"} {
			time.AfterFunc(time.Duration(i+1)*listInterval+time.Millisecond, func() {
				f.rotate(style)
				f.write("app.log", 0, text)
			})
		}

		waiting := &FileSource{Spec: f.source.Spec}
		if _, _, err := waiting.Sample(f.Context(), func(text []byte, _ string) bool { return strings.Contains(string(text), "7") }); err != nil {
			f.Fatal(err)
		}
		awaited, err := waiting.AwaitedFiles()
		if err != nil {
			f.Fatal(err)
		}
		followSpec(f.T, f.folder, waiting.Spec, nil, DecodeKnownFiles(awaited)).expectOnly("k,v 1, k,v 2, k,v 3,7")
	})
}

func TestSample_FailsIfRecordsAreLostWhileWaiting(t *testing.T) {
	for name, c := range map[string]struct {
		text            string
		skipsOld, fails bool
	}{
		"records":          {text: "k,v\na,\n", fails: true},
		"JSON":             {text: "{\"v\":null}\n", fails: true},
		"only a header":    {text: "k,v\n"},
		"skipped by since": {text: "k,v\na,\n", skipsOld: true},
	} {
		synctest.Test(t, func(t *testing.T) {
			f := &folderFixture{T: t, folder: t.TempDir()}
			f.write("app.csv", 0, c.text)
			source := &FileSource{Spec: &pb.Source{Files: []string{f.folder}}}
			if c.skipsOld {
				if _, err := source.Since(t.Context(), time.Now()); err != nil {
					t.Fatal(err)
				}
			}

			ctx, cancel := context.WithTimeout(t.Context(), 2*listInterval)
			defer cancel()
			time.AfterFunc(listInterval/10, func() { f.write("app.csv", os.O_TRUNC, "x,y\nb,\nc,\n") })
			_, _, err := source.Sample(ctx, func([]byte, string) bool { return false })
			if fails := strings.Contains(err.Error(), "app.csv was truncated"); fails != c.fails {
				t.Errorf("%s: got the error %v", name, err)
			}
		})
	}
}
