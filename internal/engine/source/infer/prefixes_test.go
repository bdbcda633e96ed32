package infer

import (
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
)

// growingInput plans and reads a folder's files as a finite job does.
type growingInput struct {
	*testing.T
	dir      string
	prefixes source.Prefixes
	notes    []*pb.Note
	inferred *Input
}

func (g *growingInput) appendText(name, text string) {
	file := must.Get(os.OpenFile(filepath.Join(g.dir, name), os.O_WRONLY|os.O_APPEND|os.O_CREATE, 0o600))
	must.Get(file.WriteString(text))
	must.OK(g, file.Close())
}

// plan lists the files, calls afterListing, and infers their format.
func (g *growingInput) plan(afterListing func()) {
	src := &pb.Source{Files: []string{g.dir}}
	o := source.Options{OnNote: func(n *pb.Note) { g.notes = append(g.notes, n) }}
	files := must.Get(source.List(g.Context(), src, o))
	afterListing()
	g.inferred = must.Get(New(g.Context(), Request{Source: src, FileOptions: o, Prefixes: &g.prefixes}, &connector.Listing{Fragments: files}))
}

// read returns the text of the planned file with index i, or else the error's text.
func (g *growingInput) read(i int) string {
	f := g.inferred.plan.GetFragments()[i]
	part := g.inferred.newSourceReader().Parts([]*workpb.Split{{Source: f, To: f.GetExtent()}})[0]
	text, err := part.OpenTextWithHeader(g.Context())
	if err != nil {
		return err.Error()
	}
	defer text.Close()
	return string(must.Get(io.ReadAll(text)))
}

func TestPrefixes_EndAfterLastCompleteRecord(t *testing.T) {
	for _, c := range []struct{ name, complete, unfinished string }{
		{"a.log", "a\nb\n", "c"},
		{"first.log", "", "c"},
		{"crlf.csv", "k,v\r\n1,a\r\n", "2,b\r"},
		{"quoted.csv", "k,v\n1,\"a\nb\"\n", "2,\"c\n"},
		{"a.json", "{\"k\":1}\n", "{\"k\":"},
		{"pretty.json", "{\n \"k\": 1\n}\n", "{\n \"k\": {\n }\n"},
	} {
		for _, when := range []string{"after listing", "during planning", "after planning"} {
			t.Run(c.name+" grows "+when, func(t *testing.T) {
				g := &growingInput{T: t, dir: t.TempDir()}
				grow := func() { g.appendText(c.name, " ") }
				g.appendText(c.name, c.complete+c.unfinished)
				switch when {
				case "after listing":
					g.plan(grow)
				case "during planning":
					g.plan(func() {})
					grow()
					if !g.prefixes.RestartIfGrown(nil) {
						t.Fatal("planning doesn't start over")
					}
					g.plan(func() {})
				default:
					g.plan(func() {})
					if got := g.read(0); got != c.complete+c.unfinished {
						t.Fatalf("read %q of a file that hasn't grown", got)
					}
					grow()
					// The end of this file looks complete, so it is the JSON reader that fails.
					if got := g.read(0); !strings.Contains(got, "--incremental") && c.name != "pretty.json" {
						t.Fatalf("got %q, want an error with advice", got)
					}
					return
				}

				grow()
				if got := g.read(0); got != c.complete || note.UnfinishedRecord.FindIn(g.notes) == nil || g.prefixes.RestartIfGrown(nil) {
					t.Errorf("read %q with the notes %v, want %q", got, g.notes, c.complete)
				}
			})
		}
	}
}

func TestPrefixes_AllowOnlyAppends(t *testing.T) {
	text := strings.Repeat("line\n", 40_000)
	const middle = 100_000
	for name, changed := range map[string]string{
		"append":   text + "more",
		"edit":     text[:middle] + "L" + text[middle+1:],
		"truncate": text[:middle],
		"rotate":   "new\n" + text,
	} {
		t.Run(name, func(t *testing.T) {
			g := &growingInput{T: t, dir: t.TempDir()}
			path := filepath.Join(g.dir, "a.log")
			g.appendText("a.log", text)
			must.OK(t, os.Chtimes(path, time.Time{}, time.Unix(1, 0)))
			g.plan(func() {})
			must.OK(t, os.WriteFile(path, []byte(changed), 0o600))

			got := g.read(0)
			if name == "append" && got != text || name != "append" && !strings.Contains(got, "has changed since it was planned") {
				t.Errorf("got %.200q", got)
			}
		})
	}
}

func TestPrefixes_OnlyNewestFilesMayGrow(t *testing.T) {
	g := &growingInput{T: t, dir: t.TempDir()}
	const count = 103
	name := func(i int) string { return fmt.Sprintf("%03d.log", i) }
	age := func(i int) int { return i * 7 % count }
	for i := range count {
		g.appendText(name(i), "a\n")
		must.OK(t, os.Chtimes(filepath.Join(g.dir, name(i)), time.Time{}, time.Unix(int64(1000-age(i)), 0)))
	}
	g.plan(func() {})
	for i := range count {
		g.appendText(name(i), "b\n")
		if got := g.read(i); age(i) < 100 && got != "a\n" || age(i) >= 100 && !strings.Contains(got, "100 newest") {
			t.Errorf("%s: got %q", name(i), got)
		}
	}
}

func TestPrefixes_SameForEveryUseOfFile(t *testing.T) {
	g := &growingInput{T: t, dir: t.TempDir()}
	g.appendText("a.log", "a\n")
	g.plan(func() {})
	g.appendText("a.log", "b\n")
	g.plan(func() {})
	if got := g.read(0); got != "a\n" {
		t.Errorf("got %q", got)
	}
}
