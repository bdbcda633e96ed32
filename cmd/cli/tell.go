package cli

import (
	"encoding/json"
	"fmt"
	"io"
	"os"
	"strings"

	"golang.org/x/term"

	pb "github.com/millrace/millrace/api/millracev1"
)

// tell tells what happened: the failure, bad records, the summary. The error is
// of the files for --stats and --dead-letters.
func (r *job) tell(last *pb.Job) error {
	r.nameStdin(last)
	s := r.summarize(last)
	kept := r.keepLetters(last.GetId())
	if last.GetState() == pb.JobState_JOB_STATE_FAILED {
		tellFailure(r.app.stderr, last.GetFailure(), r.spec)
		r.tellUnnamed(last.GetFailure())
		if r.lasting == nil {
			suggestRetry(r.app.stderr, last)
		} else if r.keepForRetry(last) {
			fmt.Fprintln(r.app.stderr, "  to continue it once the cause is fixed, run the same command again")
		}
	}
	if !r.options.quiet || r.options.hasBad(last) {
		tellSetAside(r.app.stderr, last.GetStats(), r.whereLetters(last.GetId()))
	}
	if !r.options.quiet {
		if err := r.tellSummary(s); err != nil {
			return err
		}
	}
	if r.options.stats == "" || kept != nil {
		return kept
	}
	data, err := json.MarshalIndent(s, "", "  ")
	if err != nil {
		return err
	}
	return os.WriteFile(r.options.stats, append(data, '\n'), 0o644)
}

// tellSummary writes the one line, or JSON: on standard output unless the result
// goes there.
func (r *job) tellSummary(s summary) error {
	if !r.app.json {
		switch {
		case s.OutputFiles > 0:
			fmt.Fprintf(r.app.stderr, "%s, %s, in %s\n", count(int64(s.OutputFiles), "file", "files"), size(s.BytesOut), plain(s.Output))
		case s.Output != "": // perhaps not to be seen from here
			fmt.Fprintf(r.app.stderr, "%s in %s\n", size(s.BytesOut), plain(s.Output))
		}
		text := s.String()
		if width, _, err := term.GetSize(int(r.app.stderr.Fd())); err == nil {
			text = wrapped(text, width)
		}
		_, err := fmt.Fprintln(r.app.stderr, text)
		return err
	}
	if !r.streams() {
		return r.app.printJSON(s)
	}
	return json.NewEncoder(r.app.stderr).Encode(s)
}

// tellUnnamed says how to make up for a name that standard input has not, or that files have
// which are more than lines, such as app.log: a query over what was taken for lines finds none
// of its columns.
func (r *job) tellUnnamed(f *pb.Failure) {
	switch {
	case r.spec.GetSource().GetFormat() != pb.Format_FORMAT_UNSPECIFIED || !strings.Contains(f.GetMessage(), `Candidate bindings: "line"`):
	case r.unnamed:
		fmt.Fprintln(r.app.stderr, "  standard input has no name that tells its format: say --format csv, or what it is")
	default:
		fmt.Fprintln(r.app.stderr, "  the input is taken for lines of text: say --format json, or what it is")
	}
}

// tellFailure prints why a job failed and what may help. The spec may be nil.
func tellFailure(to io.Writer, f *pb.Failure, spec *pb.JobSpec) {
	tellWhy(to, "the job", f)
	if hint := failureHint(f, spec); hint != "" {
		fmt.Fprintln(to, " ", hint)
	}
}

// tellWhy is tellFailure for whatever has failed.
func tellWhy(to io.Writer, what string, f *pb.Failure) {
	fmt.Fprintf(to, "millrace: %s failed: %s\n", what, strings.TrimSpace(indented(plainLines(withFlags(f.GetMessage())), "  ")))
	if f.GetExitStatus() > 0 {
		fmt.Fprintf(to, "  exit status: %d\n", f.GetExitStatus())
	}
	if f.GetSignal() != "" {
		fmt.Fprintf(to, "  signal: %s\n", plain(f.GetSignal()))
	}
	if detail := strings.TrimSpace(f.GetDetail()); detail != "" {
		fmt.Fprintf(to, "%s\n", indented(plainLines(detail), "  | "))
	}
	if bad := f.GetBadRecords(); len(bad) == 1 && strings.Contains(f.GetMessage(), bad[0].GetReason()) {
		fmt.Fprintf(to, "  %s: %q\n", plain(whereOf(bad[0])), bad[0].GetRecord())
	} else {
		tellRecords(to, bad)
	}
}

// tellSetAside says how many records were set aside, shows the first of them, and says
// where there is more.
func tellSetAside(to io.Writer, stats *pb.JobStats, more string) {
	bad := stats.GetCounters().GetRecordsSkipped()
	if bad == 0 {
		return
	}
	fmt.Fprintf(to, "millrace: %s set aside; %s\n", count(bad, "bad record was", "bad records were"), plain(more))
	tellRecords(to, stats.GetSkipped())
	if shown := int64(len(stats.GetSkipped())); shown > 0 && shown < bad {
		fmt.Fprintf(to, "  and %s more\n", grouped(bad-shown))
	}
}

func tellRecords(to io.Writer, records []*pb.BadRecord) {
	for _, bad := range records {
		fmt.Fprintf(to, "  %s: %s: %q\n", plain(whereOf(bad)), plain(bad.GetReason()), bad.GetRecord())
	}
}

// whereOf is where a bad record begins.
func whereOf(bad *pb.BadRecord) string {
	switch {
	case bad.GetFile() == "" && bad.GetOffset() < 0:
		return "a record"
	case bad.GetFile() == "":
		return fmt.Sprintf("at %d", bad.GetOffset())
	case bad.GetOffset() < 0:
		return bad.GetFile()
	}
	return fmt.Sprintf("%s at %d", bad.GetFile(), bad.GetOffset())
}
