package command

import (
	"strings"
	"testing"
)

func TestSummarizeStrayFiles(t *testing.T) {
	for files, want := range map[string]string{
		"a.dbf a.shp.xml a.aux.xml a.shx":             "*.aux.xml, *.dbf, *.shp.xml, *.shx",
		"all.log tiles a_R1.mp4 input.log":            "*.log, *_R1.mp4, all.log, tiles",
		"frame-001.png frame-002.png":                 "frame-*.png",
		"b c d e f g h i j k l m n o p q r s t u v w": "b, c, d, e, f, g, h, i, j, k, l, m, n, o, p, q, r, s, t, u and 2 more",
	} {
		if got := summarizeStrayFiles(strings.Fields(files), "a.shp", "input.txt"); got != want {
			t.Errorf("%s: got %q, want %q", files, got, want)
		}
	}
}
