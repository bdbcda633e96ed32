package output

import (
	"io"
	"reflect"
	"slices"
	"strings"
	"testing"
)

func TestPreview_SplitsTextIntoRows(t *testing.T) {
	hundred := slices.Repeat([][]string{{"a"}}, 100)
	for _, c := range []struct {
		format, text string
		want         PreviewRows
	}{
		{CSV, "", PreviewRows{}},
		{CSV, "n\n\"a,\nb\"\n\n3\n", PreviewRows{Columns: []string{"n"}, Values: [][]string{{"a,\nb"}, {""}, {"3"}}}},
		{"", strings.Repeat("a\n", 100), PreviewRows{Values: hundred}},
		{"", strings.Repeat("a\n", 101), PreviewRows{Values: hundred, More: true}},
		{"", "a\n" + strings.Repeat("b", 1<<20), PreviewRows{Values: hundred[:1], More: true}},
		{"", "PNG\x00", PreviewRows{Binary: true}},
	} {
		w, p := New(io.Discard, nil), &Preview{}
		w.Format = c.format
		w.SetPreview(p)
		if _, err := io.WriteString(w, c.text); err != nil || !reflect.DeepEqual(p.Rows(), c.want) {
			t.Errorf("%.20q: %.20v, %v", c.text, p.Rows(), err)
		}
	}
}
