package sources

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/tests/must"
)

// longBacklog returns 35 lines that begin with a letter, and that fill three and a half chunks.
func longBacklog(letter string) string {
	return strings.Repeat(letter+strings.Repeat(".", maxReadBytes/10)+"\n", 35)
}

func TestFileSource_ReadsFilesRoundRobin(t *testing.T) {
	a, b := longBacklog("a"), longBacklog("b")
	for name, c := range map[string]struct {
		files     map[string]string
		ends      bool
		start     *regexp.Regexp
		meanwhile func(*folderFixture) // runs during the first turn
		want      string               // the lines' first letters, with the length of each run
	}{
		"by name":      {files: map[string]string{"day0": a, "day1": b}, want: "35a 35b"},
		"rotated logs": {files: map[string]string{"app.log.2": a, "app.log.1": b, "app.log": "c\n"}, want: "35a 35b 1c"},
		"finite files without a last newline": {
			files: map[string]string{"1": a + "a", "2.gz": b + "b", "3": "c"}, ends: true, want: "36a 36b 1c",
		},
		"multi-line records": {
			files: map[string]string{"1": "a\nx\na\nx\n", "2": "b\nb\n"}, start: regexp.MustCompile("^[ab]"), want: "1a 1x 1a 1x 2b",
		},
		"a rotation after a multi-line record": {
			files: map[string]string{"app.log": a}, start: regexp.MustCompile("^[abc]"), want: "35a 1b 2c",
			meanwhile: func(f *folderFixture) {
				f.write("app.log", os.O_APPEND, "b\n")
				f.rename("app.log", "app.log.1")
				f.write("app.log", 0, "c\nc\n")
			},
		},
		"a busy file": {
			files: map[string]string{"1": a, "2": b}, want: "35a 36b 35c",
			meanwhile: func(f *folderFixture) {
				f.write("1", os.O_APPEND, longBacklog("c"))
				f.write("2", os.O_APPEND, "b\n")
			},
		},
		"a rotation during the turn": {
			files: map[string]string{"app.log": a}, want: "35a 35b 1c",
			meanwhile: func(f *folderFixture) {
				f.write("app.log", os.O_APPEND, b)
				f.rename("app.log", "app.log.old")
				f.write("app.log", 0, "c\n")
			},
		},
		"a waiting file is deleted": {
			files: map[string]string{"1": a, "2": b, "3": "c\n"}, want: "35a 35b 1c",
			meanwhile: func(f *folderFixture) { must.OK(f, os.Remove(filepath.Join(f.folder, "2"))) },
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := &folderFixture{T: t, folder: t.TempDir(), buffer: NewBuffer()}
				for name, text := range c.files {
					if strings.HasSuffix(name, ".gz") {
						f.writeGzip(name, text)
					} else {
						f.write(name, 0, text)
					}
				}
				f.buffer.ReadFilesSequentially = true
				f.buffer.MaxBytes = 1 // the source blocks at its second chunk
				files := &FileSource{Spec: &pb.Source{Files: []string{f.folder}}, IsFinite: c.ends}
				text := TextFormat{Dialect: textreader.Dialect{MaxRecordBytes: maxReadBytes, RecordStartPattern: c.start}}
				ctx, cancel := context.WithCancel(t.Context())
				defer cancel()
				go func() { f.buffer.EndInput(files.Run(ctx, text, nil, f.buffer)) }()
				synctest.Wait()
				if c.meanwhile != nil {
					c.meanwhile(f)
				}
				if got := takeRuns(f.buffer); got != c.want {
					t.Errorf("got the lines %s, want %s", got, c.want)
				}
			})
		})
	}
}

// takeRuns drains a buffer so slowly, in virtual time, that the files are listed between any two chunks. It returns
// the first letters of the lines, with the length of each run.
func takeRuns(b *Buffer) string {
	letters := ""
	for range 20 {
		time.Sleep(listInterval)
		for _, p := range b.Take(1, time.Now(), nil) {
			for line := range strings.Lines(string(p.Text)) {
				letters += line[:1]
			}
		}
	}
	var runs []string
	for letters != "" {
		rest := strings.TrimLeft(letters, letters[:1])
		runs = append(runs, fmt.Sprint(len(letters)-len(rest), letters[:1]))
		letters = rest
	}
	return strings.Join(runs, " ")
}

func TestSample_PrefersLiveLogToRotated(t *testing.T) {
	f := &folderFixture{T: t, folder: t.TempDir()}
	f.write("app.log.1", 0, "old\n")
	f.write("app.log", 0, "new\n")
	text, _, err := (&FileSource{Spec: &pb.Source{Files: []string{f.folder}}}).Sample(t.Context(), acceptAnySample)
	if string(text) != "new\n" || err != nil {
		t.Errorf("got the sample %q and the error %v, want the content of app.log", text, err)
	}
}
