package cli

import (
	"path/filepath"
	"strings"
	"testing"
)

func TestOffsetsToLineNumbers_ConvertsOnlyLocalPlainText(t *testing.T) {
	w := newWorkspace(t, fileContents{
		"a in b.csv": "k,v\r\n\"x\ny\",1\r\nz\r\n", "a.gz": gzipped("a\nb\n"), "a.parquet": "PAR1\x15\x00\n", "utf16": "a\x00\n\x00",
		"large": strings.Repeat("\n", maxLineLookupBytes+1),
	})
	for place, want := range map[string]string{
		"a in b.csv at offset 0":   "a in b.csv at line 1",
		"a in b.csv at offset 14":  "a in b.csv at line 4",
		"a in b.csv at offset 2":   "",
		"a in b.csv at offset 99":  "",
		"a.gz at offset 0":         "",
		"a.parquet at offset 0":    "",
		"utf16 at offset 0":        "",
		"gone at offset 0":         "",
		"large at offset 33554431": "large at line 33554432",
		"large at offset 33554432": "",
	} {
		if want == "" {
			want = place
		}
		message := func(place string) string {
			return "f failed in " + filepath.Join(w.dir, place) + ": no\n  " + filepath.Join(w.dir, place) + ": x\n"
		}
		if got := new(jobReporter).offsetsToLineNumbers(message(place)); got != message(want) {
			t.Errorf("%s gives %s", place, got)
		}
		if got := (&jobReporter{conn: &connection{}}).offsetsToLineNumbers(message(place)); got != message(place) {
			t.Errorf("on a cluster, %s gives %s", place, got)
		}
	}
}
