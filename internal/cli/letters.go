package cli

import (
	"context"
	"fmt"
	"io"
	"os"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/view"
)

// intoFile has a file written, or what is there where it has no name.
func intoFile(name string, otherwise io.Writer, write func(io.Writer) error) error {
	if name == "" {
		return write(otherwise)
	}
	file, err := os.Create(name)
	if err != nil {
		return failed(err)
	}
	if err := write(file); err != nil {
		file.Close()
		return err
	}
	if err := file.Close(); err != nil {
		return failed(err)
	}
	return nil
}

// checkLetters checks, before a job begins, that the file for its dead letters can be
// written and is not an input file.
func (a *app) checkLetters(ctx context.Context, spec *pb.JobSpec, o *runOptions) error {
	if o.letters == "" || o.explain {
		return nil
	}
	file, err := os.OpenFile(o.letters, os.O_WRONLY|os.O_CREATE, 0o666)
	if err != nil {
		return usage("--dead-letters: %v", err)
	}
	defer file.Close()
	mine, err := file.Stat()
	if err != nil {
		return usage("--dead-letters: %v", err)
	}
	if a.isInput(ctx, spec, mine) {
		return usage("--dead-letters: the job reads %s, which would be overwritten", o.letters)
	}
	return nil
}

// keepLetters writes the records that a job has set aside into the file that was asked
// for, an object on a line.
func (r *job) keepLetters(id string) error {
	if r.options.letters == "" {
		return nil
	}
	return intoFile(r.options.letters, nil, func(to io.Writer) error {
		for letter, err := range r.client.DeadLetters(r.alive, id) {
			if err != nil {
				return fmt.Errorf("read the job's bad records: %w", err)
			}
			if err := view.WriteJSONLine(to, letter); err != nil {
				return err
			}
		}
		return nil
	})
}

// hasBad says whether a job has set records aside, and nobody has allowed that.
func (o *runOptions) hasBad(last *pb.Job) bool {
	return last.GetStats().GetCounters().GetRecordsSkipped() > 0 && !o.allowBad
}

// whereLetters says where there is more of what a job has set aside.
func (r *job) whereLetters(last *pb.Job) string {
	switch {
	case r.options.letters != "":
		return "see " + r.options.letters
	case r.options.slots > 0: // which ends with this process
		return "use --dead-letters FILE to save bad records"
	}
	return view.LettersHint(last)
}
