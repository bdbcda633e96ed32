package output

import (
	"cmp"
	"io"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
)

func TestChooseOutputFormat(t *testing.T) {
	arrow, csv, lines, bytes := pb.Format_FORMAT_ARROW, pb.Format_FORMAT_CSV, pb.Format_FORMAT_LINES, pb.Format_FORMAT_UNSPECIFIED
	for _, test := range []struct {
		made  pb.Format
		asked string
		term  bool
		want  string // empty for an error; "-" for unchanged bytes
	}{
		{arrow, "", true, "table"}, {arrow, "", false, "csv"}, {arrow, "parquet", false, "parquet"}, {arrow, "json", true, "json"},
		{csv, "", false, "csv"}, {csv, "", true, "csv"}, {csv, "table", true, "csv"}, {csv, "csv", false, "csv"}, {csv, "json", false, ""},
		{lines, "", false, "-"}, {lines, "lines", false, "lines"}, {lines, "csv", false, ""},
		{bytes, "", true, "-"}, {bytes, "parquet", false, ""},
	} {
		w := &Writer{Format: test.asked}
		if test.term {
			w.terminal = &Terminal{}
		}
		format, err := w.chooseOutputFormat(test.made)
		got := cmp.Or(format, "-")
		if err != nil {
			got = ""
		}
		if got != test.want {
			t.Errorf("%v asked for as %q: %q (%v), want %q", test.made, test.asked, got, err, test.want)
		}
	}
}

func TestSanitize_AppliesOnlyToUntrustedJobsOnTerminal(t *testing.T) {
	const text = "é\x1b\u009b\u202e"
	terminal := &Terminal{IsUntrustedJob: func(job *pb.Job) bool { return job.GetUser() != "me" }}
	for _, test := range []struct {
		terminal   *Terminal
		user, want string
	}{{terminal, "other", "é???"}, {terminal, "me", text}, {nil, "other", text}} {
		var got strings.Builder
		w := New(&got, test.terminal)
		w.SanitizeIfUntrusted(&pb.Job{User: test.user})
		if _, err := io.WriteString(w, text); err != nil || got.String() != test.want {
			t.Errorf("%+v: got %q, %v", test, got.String(), err)
		}
	}
}
