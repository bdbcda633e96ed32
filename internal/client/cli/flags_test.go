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

// parseJobSpec returns the job that a command line describes.
func parseJobSpec(t *testing.T, args ...string) *pb.JobSpec {
	t.Helper()
	cmd := &cobra.Command{}
	flags := jobflags.AddJobFlags(cmd)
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
func TestOutputFormat_DependsOnStepAndTerminal(t *testing.T) {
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
		spec := parseJobSpec(t, append(strings.Fields(more), "--"+stage, "x", "a")...)
		out, err := prepareResultWriter(spec, test.asked, test.terminal)
		if err != nil || out.Format != test.form || spec.GetSink().GetFormat() != test.makes {
			t.Errorf("%+v: %q by %s, %v", test, out.Format, spec.GetSink().GetFormat(), err)
		}
	}
}

func prepareResultWriter(spec *pb.JobSpec, format string, onTerminal bool) (*output.Writer, error) {
	var terminal *output.Terminal
	if onTerminal {
		terminal = &output.Terminal{}
	}
	out := output.New(io.Discard, terminal)
	out.Format = format
	return out, out.NegotiateFormat(spec, nil)
}

func TestOutputFormat_IsValidatedForFolder(t *testing.T) {
	spec := parseJobSpec(t, "--sql", "x", "--output", "out", "a")
	if _, err := prepareResultWriter(spec, "parquet", true); err != nil || spec.GetSink().GetFormat() != pb.Format_FORMAT_PARQUET {
		t.Errorf("%s, %v", spec.GetSink(), err)
	}
	if _, err := prepareResultWriter(spec, "table", true); err == nil {
		t.Error("table: no error")
	}
	cmd := &cobra.Command{}
	addOutputFormatFlag(cmd, new(string))
	if err := cmd.Flags().Set("output-format", "xml"); err == nil {
		t.Error("xml: no error")
	}
}

func TestView_FormatsNumbersAndSizes(t *testing.T) {
	for got, want := range map[string]string{
		view.FormatInt(0): "0", view.FormatInt(999): "999", view.FormatInt(-1234567): "-1,234,567",
		view.FormatBytes(999): "999 B", view.FormatBytes(84_100_000): "84.1 MB", view.FormatBytes(250_000): "250 kB",
		view.FormatCompact(2_340_000): "2.3M", view.FormatCompact(12): "12", view.FormatCompact(0): "0",
		view.FormatCount(1, "retry", "retries"): "1 retry", view.FormatCount(1200, "retry", "retries"): "1,200 retries",
	} {
		if got != want {
			t.Errorf("%q, want %q", got, want)
		}
	}
}

// An impossible duration, such as a negative one, is refused instead of being treated as the default.
func TestFlags_RejectTooShortDurations(t *testing.T) {
	w := newInProcessWorkspace(t, bookFiles)
	for _, args := range [][]string{
		{"workers", "drain", "--within", "-5s", "w1"},
		{"submit", "--keep", "-5s", "--command", "wc", "books"},
		{"admin", "certs", "pki", "--valid", "0s"},
		{"worker", "--drain-within", "-5s"},
	} {
		w.want(w.run("", args...), 2, "", "too short")
	}
}
