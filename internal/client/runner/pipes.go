package runner

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/placeholder"
	"github.com/millrace/millrace/internal/engine/source"
)

// Standard input and pipes can be read only once, but a batch may run several times. So the runner
// copies them to temporary files, and the job reads those files.

const (
	// stdinArg stands for standard input in a list of files.
	stdinArg = "-"
	// StdinName is the name of standard input in events, and in the "filename" column that queries can
	// read.
	StdinName = "/dev/stdin"
)

// ReadsStdin reports whether a job reads standard input.
func ReadsStdin(spec *pb.JobSpec) bool {
	return spec.GetSource().GetStdin() || slices.Contains(spec.GetSource().GetFiles(), stdinArg)
}

// pipeInputs finds the pipes among a job's input files and tables, such as the /dev/fd/63 that a shell
// passes for <(…). It maps each pipe's name in the spec to the path at which to open it.
func pipeInputs(spec *pb.JobSpec) map[string]string {
	pipes := map[string]string{}
	for _, name := range slices.AppendSeq(slices.Clone(spec.GetSource().GetFiles()), maps.Values(spec.GetTables())) {
		path := absolute(spec.GetSource().GetFolder(), name)
		if info, err := os.Stat(path); err == nil && info.Mode()&fs.ModeNamedPipe != 0 {
			pipes[name] = path
		}
	}
	return pipes
}

// copyPipes copies the job's standard input and pipes to files in folder, and changes r.spec to read
// these files. A streaming job is the exception: it reads standard input directly.
func (r *run) copyPipes(ctx context.Context, folder string) error {
	s := ensureSource(r.spec)
	pipes := pipeInputs(r.spec)
	isStream := r.spec.GetFollow() != nil
	switch piped := slices.ContainsFunc(s.GetFiles(), func(name string) bool { return pipes[name] != "" }); {
	case piped && isStream:
		return invalid("a stream can follow a pipe only as standard input: write PROGRAM | millrace run --follow … -")
	case piped && jobspec.HasFilePerInput(r.spec):
		return invalid("--output-name names files after their inputs, but an input is a pipe: leave it out, or name input files")
	}
	switch {
	case !ReadsStdin(r.spec):
	case isStream:
		s.Stdin = true
		s.Files = nil
	case s.GetStdin():
		s.Stdin = false
		s.Files = []string{StdinName}
		pipes[StdinName] = stdinArg
	default:
		for i, name := range s.GetFiles() {
			if name == stdinArg {
				s.Files[i] = StdinName
				pipes[StdinName] = stdinArg
			}
		}
	}
	if len(pipes) == 0 {
		return nil
	}
	if err := r.drainPipes(ctx, folder, pipes); err != nil {
		return orInterrupted(ctx, err)
	}
	for name := range pipes {
		replaceInput(r.spec, name, source.CopyPath(folder, name))
	}
	return nil
}

// slowPipeAfter is how long a program waits for the end of standard input before the user learns why.
const slowPipeAfter = 2 * time.Second

// adviseFollow emits a note if a job's first step is a program that reads standard input, unless the caller calls
// stop within slowPipeAfter.
func (r *run) adviseFollow() (stop func() bool) {
	waits := ReadsStdin(r.spec) && r.spec.GetFollow() == nil && r.spec.GetStages()[0].GetCommand() != ""
	return time.AfterFunc(slowPipeAfter, func() {
		if waits {
			r.note(note.WaitsForPipe.New())
		}
	}).Stop
}

// drainPipes copies pipes to files in folder. It reads all pipes concurrently, because one program may
// write to several. If standard input is redirected from a file, drainPipes creates a symbolic link to
// that file instead of a copy. A program that runs for each whole line still gets a copy, because the file's
// extension must not make its invocations differ from those for a pipe.
func (r *run) drainPipes(ctx context.Context, folder string, pipes map[string]string) error {
	var copied atomic.Int64
	names := slices.Sorted(maps.Keys(pipes))
	defer r.startActivity(func() *pb.Activity {
		return &pb.Activity{Kind: pb.ActivityKind_ACTIVITY_KIND_READING_PIPES, Inputs: names, BytesDone: copied.Load()}
	})()
	done := make(chan error, len(pipes))
	for name, from := range pipes {
		to := source.CopyPath(folder, name)
		r.copies[to] = name
		if file, ok := redirectedFile(r.Stdin); ok && from == stdinArg && !runsWholeLines(r.spec) {
			r.copies[file] = name
			done <- errors.Join(os.MkdirAll(filepath.Dir(to), 0o700), os.Symlink(file, to))
			continue
		}
		file, err := createCopy(to)
		if err != nil {
			return err
		}
		go func() {
			err := errors.Join(r.copyPipe(from, &countingWriter{file, &copied}), file.Close())
			if err != nil {
				err = fmt.Errorf("read %s: %w", name, err)
				// Backdate the copy. Otherwise the planner would assume that the file is still being written, and wait
				// for the rest of its last line.
			} else if r.spec.GetIncremental() {
				err = os.Chtimes(to, time.Time{}, time.Now().Add(-time.Hour))
			}
			done <- err
		}()
	}
	for range pipes {
		select {
		case <-ctx.Done(): // a read can't be cancelled, so its goroutine is left behind
			return ctx.Err()
		case err := <-done:
			if err != nil {
				return err
			}
		}
	}
	return nil
}

func (r *run) copyPipe(from string, to io.Writer) (err error) {
	pipe := r.Stdin
	if from != stdinArg {
		if pipe, err = os.Open(from); err != nil {
			return err
		}
		defer pipe.Close()
	}
	_, err = io.Copy(to, pipe)
	return err
}

// createCopy creates a new file at path for a temporary copy of an input. It also creates missing parent
// folders.
func createCopy(path string) (*os.File, error) {
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return nil, err
	}
	return os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
}

// restoreNames edits a job's failure and bad records: it replaces the path of each temporary copy with
// the input name that the user gave, such as /dev/stdin.
func (r *run) restoreNames(job *pb.Job) {
	if len(r.copies) == 0 {
		return
	}
	f := job.GetFailure()
	if f != nil {
		f.Message = r.withNames(f.Message)
		f.Detail = r.withNames(f.Detail)
		f.Input = r.withNames(f.Input)
		note.Rename(r.withNames, f.Notes...)
	}
	if stats := job.GetStats(); stats != nil {
		stats.Retrying = r.withNames(stats.Retrying)
		for _, reason := range stats.GetReasons() {
			reason.Finding = r.withNames(reason.Finding)
		}
		for _, program := range stats.GetPrograms() {
			program.Input = r.withNames(program.Input)
		}
		for _, slow := range stats.GetSlow() {
			slow.SlowRecord = r.withNames(slow.SlowRecord)
			if place := slow.GetPlace(); place != nil {
				place.File = r.withNames(place.File)
			}
		}
	}
	for _, bad := range slices.Concat(f.GetBadRecords(), job.GetStats().GetSkipped()) {
		bad.File = cmp.Or(r.copies[bad.File], bad.File)
		bad.Reason = r.withNames(bad.Reason)
		if bad.FailedInvocation {
			bad.Record = r.withNames(bad.Record)
		}
	}
}

// withNames replaces the paths of temporary copies in a text with the names that the user gave.
func (r *run) withNames(text string) string {
	for path, name := range r.copies {
		text = strings.ReplaceAll(text, path, name)
	}
	return text
}

// redirectedFile returns the path of the file that standard input is redirected from. The file must be a
// regular file that is still unread. Otherwise redirectedFile returns false.
func redirectedFile(stdin *os.File) (string, bool) {
	path, err := os.Readlink(fmt.Sprintf("/proc/self/fd/%d", stdin.Fd()))
	if err != nil {
		return "", false
	}
	offset, err := stdin.Seek(0, io.SeekCurrent)
	if err != nil || offset != 0 {
		return "", false
	}
	opened, err := stdin.Stat()
	if err != nil || !opened.Mode().IsRegular() {
		return "", false
	}
	named, err := os.Stat(path) // check that the file hasn't been deleted or replaced since it was opened
	return path, err == nil && os.SameFile(opened, named)
}

type countingWriter struct {
	to      io.Writer
	written *atomic.Int64
}

func (c *countingWriter) Write(p []byte) (int, error) {
	n, err := c.to.Write(p)
	c.written.Add(int64(n))
	return n, err
}

// inlineStdin puts the lines of standard input into the job's spec, so that a small input needs no
// upload.
func (r *run) inlineStdin(ctx context.Context) error {
	s := r.spec.GetSource()
	switch {
	case len(s.GetFiles()) > 1:
		return cantInline("it is combined with files")
	case s.GetEncoding() != "":
		return cantInline("it has an encoding")
	case s.GetRecordStart() != "":
		return cantInline("its records have several lines")
	case jobspec.Compresses(s.GetCompression()):
		return cantInline("it is compressed")
	case !slices.Contains([]pb.Format{pb.Format_FORMAT_UNSPECIFIED, pb.Format_FORMAT_LINES, pb.Format_FORMAT_JSON}, s.GetFormat()):
		return cantInline("it is " + jobspec.ShortName(s.GetFormat()) + ", not lines")
	}
	data, err := readAll(ctx, io.LimitReader(r.Stdin, jobspec.MaxInlineBytes+1))
	switch {
	case err != nil:
		return fmt.Errorf("read standard input: %w", err)
	case len(data) > jobspec.MaxInlineBytes:
		return cantInline("it is larger than 1 MiB")
	case len(data) == 0:
		return cantInline("it is empty")
	case bytes.ContainsRune(data, 0) || !source.IsText(data):
		return cantInline("it is not text")
	}
	if s.GetFormat() == pb.Format_FORMAT_UNSPECIFIED {
		s.Format = source.FormatOfText(data, source.TakesBytes(r.spec))
		if s.GetFormat() == pb.Format_FORMAT_CSV {
			return cantInline("it looks like CSV with a header (--format lines sends it as lines)")
		}
	}
	s.Files = nil
	s.Stdin = false
	s.Records = strings.Split(strings.TrimSuffix(string(data), "\n"), "\n")
	if jobspec.HasInvocations(r.spec, jobspec.InvocationsPerRecord) {
		return nil
	}
	if r.spec.Batch == nil {
		r.spec.Batch = &pb.Batching{}
	}
	if b := r.spec.Batch; b.GetBatches() == 0 && b.GetRecords() == 0 && b.GetBytes() == 0 {
		b.Batches = 1 // use one batch, as a local run does for a small file
	}
	return nil
}

func cantInline(reason string) error {
	return invalid("can't send standard input with the job: %s\n"+
		"Add --upload, save it to a file that the workers can read, or use millrace run.", reason)
}

// readAll is like io.ReadAll, but returns early with ctx.Err() if ctx ends.
func readAll(ctx context.Context, from io.Reader) ([]byte, error) {
	var data bytes.Buffer
	done := make(chan error, 1)
	go func() {
		_, err := data.ReadFrom(from)
		done <- err
	}()
	select {
	case <-ctx.Done(): // a read can't be cancelled, so its goroutine is left behind
		return nil, ctx.Err()
	case err := <-done:
		return data.Bytes(), err
	}
}

// runsWholeLines reports whether a job's first step is a program that runs for each line, and uses no column.
func runsWholeLines(spec *pb.JobSpec) bool {
	return source.RunsEachLine(spec) && !placeholder.Numbered(spec.GetStages()[0].GetCommand())
}
