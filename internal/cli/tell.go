package cli

import (
	"encoding/json"
	"fmt"
	"io"
	"os"
	"strings"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cli/jobflags"
	"github.com/millrace/millrace/internal/view"
)

// tell prints the failure, the bad records and the summary, and writes the files of --stats and
// --dead-letters.
func (r *job) tell(last *pb.Job) error {
	r.namePipes(last)
	s := r.summarize(last)
	kept := r.keepLetters(last.GetId())
	if last.GetState() == pb.JobState_JOB_STATE_FAILED {
		tellFailure(r.app.stderr, last.GetFailure(), r.spec)
		r.tellUnnamed(last.GetFailure())
		if r.lasting == nil {
			suggestRetry(r.app.stderr, last, r.out.file)
		} else if r.keepForRetry(last) {
			fmt.Fprintln(r.app.stderr, "  fix the cause, then run the same command again to continue; if you change the flags, the Python file or the input, the job starts over")
		}
	}
	r.tellBad(last)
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

// tellBad warns about the records that an ended job has set aside.
func (r *job) tellBad(last *pb.Job) {
	if !r.options.quiet || r.options.hasBad(last) {
		view.WriteSetAside(r.app.stderr, last.GetStats(), r.whereLetters(last))
	}
	if r.options.hasBad(last) && last.GetState() == pb.JobState_JOB_STATE_DONE {
		fmt.Fprintln(r.app.stderr, "  the exit status is 1; --allow-bad makes it 0")
	}
}

// tellSummary writes the one line, or JSON: on standard output unless the result
// goes there.
func (r *job) tellSummary(s summary) error {
	if !r.app.json {
		for _, note := range s.Notes {
			if strings.HasPrefix(note, api.RestartNotePrefix) {
				fmt.Fprintf(r.app.stderr, "millrace: the job %s\n", view.Plain(note))
			} else if strings.HasPrefix(note, api.SkipNotePrefix) || strings.HasPrefix(note, api.UniteNotePrefix) {
				fmt.Fprintln(r.app.stderr, view.Plain(note))
			}
		}
		switch {
		case s.OutputFiles > 0:
			fmt.Fprintf(r.app.stderr, "wrote %s (%s) to %s\n", view.Count(int64(s.OutputFiles), "file", "files"), view.Size(s.BytesOut), view.Plain(s.Output))
		case s.Output != "": // a single file, or a folder that only the workers see
			fmt.Fprintf(r.app.stderr, "wrote %s to %s\n", view.Size(s.BytesOut), view.Plain(s.Output))
		}
		_, err := fmt.Fprintln(r.app.stderr, s)
		return err
	}
	if !r.streams() || r.out.file != nil {
		return r.app.printJSON(s)
	}
	return view.WriteJSONLine(r.app.stderr, s)
}

// tellUnnamed suggests --format when a query misses its columns because the input was read as lines.
func (r *job) tellUnnamed(f *pb.Failure) {
	switch {
	case r.spec.GetSource().GetFormat() != pb.Format_FORMAT_UNSPECIFIED || !strings.Contains(f.GetMessage(), `Candidate bindings: "line"`):
	case r.unnamed:
		fmt.Fprintln(r.app.stderr, "  standard input was read as lines of text: set its format with --format csv or --format json")
	default:
		fmt.Fprintln(r.app.stderr, "  the input was read as lines of text: set its format with --format csv or --format json")
	}
}

// tellFailure prints why a job failed and what may help. The spec may be nil.
func tellFailure(to io.Writer, f *pb.Failure, spec *pb.JobSpec) {
	view.WriteFailure(to, "the job", f, jobflags.WithFlagNames)
	if hint := failureHint(f, spec); hint != "" {
		fmt.Fprintln(to, " ", hint)
	}
}
