package cli

import (
	"io"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/cli/jobflags"
	"github.com/millrace/millrace/internal/client/runner/output"
	"github.com/millrace/millrace/internal/client/view"
)

// specOf returns the job that a command line describes.
func specOf(t *testing.T, args ...string) *pb.JobSpec {
	t.Helper()
	cmd := &cobra.Command{}
	flags := jobflags.Add(cmd)
	if err := cmd.ParseFlags(args); err != nil {
		t.Fatal(err)
	}
	job, err := flags.Parse(cmd.Flags().Args())
	if err != nil {
		t.Fatal(err)
	}
	return job.Spec
}

// The format that a job must produce depends on how the client writes the result.
func TestFormatOfANewJob(t *testing.T) {
	for _, test := range []struct {
		stage, asked string
		terminal     bool
		form         string
		makes        pb.Format
	}{
		{"sql", "", true, "table", pb.Format_FORMAT_ARROW},
		{"sql", "", false, "csv", pb.Format_FORMAT_CSV},
		{"sql", "json", true, "json", pb.Format_FORMAT_JSON},
		{"sql", "parquet", false, "parquet", pb.Format_FORMAT_ARROW},
		{"sql", "arrow", false, "arrow", pb.Format_FORMAT_ARROW},
		{"sql", "table", false, "table", pb.Format_FORMAT_ARROW},
		{"command", "", true, "", pb.Format_FORMAT_UNSPECIFIED},
		{"command", "", false, "", pb.Format_FORMAT_UNSPECIFIED},
		{"command", "lines", false, "lines", pb.Format_FORMAT_LINES},
		{"command --warm", "", true, "table", pb.Format_FORMAT_ARROW},
		{"command --warm", "", false, "csv", pb.Format_FORMAT_ARROW},
		{"command --warm", "json", false, "json", pb.Format_FORMAT_JSON},
		{"command --command-output=arrow", "", false, "csv", pb.Format_FORMAT_ARROW},
		{"command --command-output=csv --columns=a", "", true, "table", pb.Format_FORMAT_ARROW},
		{"command --command-output=csv", "", true, "", pb.Format_FORMAT_UNSPECIFIED},
		{"command --command-output=csv", "", false, "", pb.Format_FORMAT_UNSPECIFIED},
	} {
		stage, more, _ := strings.Cut(test.stage, " ")
		spec := specOf(t, append(strings.Fields(more), "--"+stage, "x", "a")...)
		out, err := prepareOutput(spec, test.asked, test.terminal)
		if err != nil || out.Format != test.form || spec.GetSink().GetFormat() != test.makes {
			t.Errorf("%+v: %q by %s, %v", test, out.Format, spec.GetSink().GetFormat(), err)
		}
	}
}

func prepareOutput(spec *pb.JobSpec, format string, onTerminal bool) (*output.Writer, error) {
	var terminal *output.Terminal
	if onTerminal {
		terminal = &output.Terminal{}
	}
	out := output.New(io.Discard, terminal)
	out.Format = format
	return out, out.Prepare(spec, nil)
}

func TestFormatOfAFolder(t *testing.T) {
	spec := specOf(t, "--sql", "x", "--output", "out", "a")
	if _, err := prepareOutput(spec, "parquet", true); err != nil || spec.GetSink().GetFormat() != pb.Format_FORMAT_PARQUET {
		t.Errorf("%s, %v", spec.GetSink(), err)
	}
	if _, err := prepareOutput(spec, "table", true); err == nil {
		t.Error("table: no error")
	}
	cmd := &cobra.Command{}
	addFormatFlag(cmd, new(string))
	if err := cmd.Flags().Set("output-format", "xml"); err == nil {
		t.Error("xml: no error")
	}
}

func TestNumbersForPeople(t *testing.T) {
	for got, want := range map[string]string{
		view.Grouped(0): "0", view.Grouped(999): "999", view.Grouped(-1234567): "-1,234,567",
		view.Size(999): "999 B", view.Size(84_100_000): "84.1 MB", view.Size(250_000): "250 kB",
		view.Compact(2_340_000): "2.3M", view.Compact(12): "12", view.Compact(0): "0",
		view.Count(1, "retry", "retries"): "1 retry", view.Count(1200, "retry", "retries"): "1,200 retries",
	} {
		if got != want {
			t.Errorf("%q, want %q", got, want)
		}
	}
}

// An impossible duration, such as a negative one, is refused instead of being treated as the default.
func TestTimesBelowNothing(t *testing.T) {
	w := newInProcessWorld(t, books)
	for _, args := range [][]string{
		{"workers", "drain", "--within", "-5s", "w1"},
		{"submit", "--keep", "-5s", "--command", "wc", "books"},
		{"admin", "certs", "pki", "--valid", "0s"},
		{"worker", "--drain-within", "-5s"},
	} {
		w.want(w.run("", args...), 2, "", "too short")
	}
}
