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
	"github.com/millrace/millrace/internal/base/bom"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/placeholder"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/source"
)

// Standard input and pipes can be read only once, but a batch may run several times. So the runner
// copies them to temporary files, and the job reads those files. The user never sees the paths of these
// copies, because restoreInputNames replaces them with the original names in every status and error.
//
// There are two exceptions. A stream reads standard input as it arrives, and any other job that is submitted without
// --upload carries a small standard input in its spec (see inlineStdin).

const (
	// stdinArg stands for standard input in a list of files.
	stdinArg = "-"
	// StdinPath is the name of standard input in events, and in the "filename" column that queries can
	// read.
	StdinPath = "/dev/stdin"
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
		path := absolutePath(spec.GetSource().GetFolder(), name)
		if info, err := os.Stat(path); err == nil && info.Mode()&fs.ModeNamedPipe != 0 {
			pipes[name] = path
		}
	}
	return pipes
}

// replacePipesWithFiles copies the job's standard input and pipes to files in folder, and changes r.spec to read
// these files. A streaming job is the exception: it reads standard input directly.
func (r *jobRun) replacePipesWithFiles(ctx context.Context, folder string) error {
	s := ensureSource(r.spec)
	pipes := pipeInputs(r.spec)
	isStream := r.spec.GetFollow() != nil

	switch piped := slices.ContainsFunc(s.GetFiles(), func(name string) bool { return pipes[name] != "" }); {
	case piped && isStream:
		return invalidRequestf("a stream can follow a pipe only as standard input: write PROGRAM | millrace run --follow … -")
	case piped && jobspec.HasFilePerInput(r.spec):
		return invalidRequestf("--output-name names files after their inputs, but an input is a pipe: leave it out, or name input files")
	}

	// Add standard input to the pipes to copy, unless a stream reads it directly.
	switch {
	case !ReadsStdin(r.spec):
	case isStream:
		s.Stdin = true
		s.Files = nil
	case s.GetStdin():
		s.Stdin = false
		s.Files = []string{StdinPath}
		pipes[StdinPath] = stdinArg
	default:
		for i, name := range s.GetFiles() {
			if name == stdinArg {
				s.Files[i] = StdinPath
				pipes[StdinPath] = stdinArg
			}
		}
	}
	if len(pipes) == 0 {
		return nil
	}

	if err := r.copyPipesToFolder(ctx, folder, pipes); err != nil {
		return preferInterruptCause(ctx, err)
	}
	for name := range pipes {
		replaceInputPath(r.spec, name, source.PipeCopyPath(folder, name))
	}
	return nil
}

// slowStdinHintDelay is how long the runner waits for the end of standard input before it explains the delay to the
// user.
const slowStdinHintDelay = 2 * time.Second

// scheduleSlowStdinHint emits a note if a job's first step is a program that reads standard input, unless the caller
// calls stop within slowStdinHintDelay.
func (r *jobRun) scheduleSlowStdinHint() (stop func() bool) {
	waits := ReadsStdin(r.spec) && r.spec.GetFollow() == nil && r.spec.GetStages()[0].GetCommand() != ""
	return time.AfterFunc(slowStdinHintDelay, func() {
		if waits {
			r.emitNote(note.WaitsForPipe.New())
		}
	}).Stop
}

// copyPipesToFolder copies pipes to files in folder. It reads all pipes concurrently, because one program may
// write to several. If standard input is redirected from a file, copyPipesToFolder creates a symbolic link to
// that file instead of a copy. A program that runs for each whole line still gets a copy, because the file's
// extension must not make its invocations differ from those for a pipe.
func (r *jobRun) copyPipesToFolder(ctx context.Context, folder string, pipes map[string]string) error {
	var copied atomic.Int64
	names := slices.Sorted(maps.Keys(pipes))
	defer r.startActivityEvents(func() *pb.Activity {
		return &pb.Activity{Kind: pb.ActivityKind_ACTIVITY_KIND_READING_PIPES, Inputs: names, BytesDone: copied.Load()}
	})()

	done := make(chan error, len(pipes))
	for name, from := range pipes {
		to := source.PipeCopyPath(folder, name)
		r.inputNamesByCopyPath[to] = name
		if file, ok := redirectedStdinPath(r.Stdin); ok && from == stdinArg && !runsProgramPerWholeLine(r.spec) {
			r.inputNamesByCopyPath[file] = name
			done <- errors.Join(os.MkdirAll(filepath.Dir(to), 0o700), os.Symlink(file, to))
			continue
		}

		file, err := createPipeCopyFile(to)
		if err != nil {
			return err
		}
		go func() {
			if err := errors.Join(r.copyPipe(from, &countingWriter{file, &copied}), file.Close()); err != nil {
				done <- fmt.Errorf("read %s: %w", name, err)
				return
			}
			if !r.spec.GetIncremental() {
				done <- nil
				return
			}
			// Backdate the copy. Otherwise the planner would assume that the file is still being written, and wait for
			// the rest of its last line.
			done <- os.Chtimes(to, time.Time{}, time.Now().Add(-time.Hour))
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

func (r *jobRun) copyPipe(from string, to io.Writer) (err error) {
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

// createPipeCopyFile creates a new file at path for a temporary copy of an input. It also creates missing parent
// folders.
func createPipeCopyFile(path string) (*os.File, error) {
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return nil, err
	}
	return os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
}

// restoreInputNames edits a job's failure and bad records: it replaces the path of each temporary copy with
// the input name that the user gave, such as /dev/stdin.
func (r *jobRun) restoreInputNames(job *pb.Job) {
	if len(r.inputNamesByCopyPath) == 0 {
		return
	}

	f := job.GetFailure()
	if f != nil {
		f.Message = r.withOriginalInputNames(f.Message)
		f.Detail = r.withOriginalInputNames(f.Detail)
		f.Input = r.withOriginalInputNames(f.Input)
		note.ReplaceFileNames(r.withOriginalInputNames, f.Notes...)
	}

	if stats := job.GetStats(); stats != nil {
		stats.Retrying = r.withOriginalInputNames(stats.Retrying)
		for _, reason := range stats.GetReasons() {
			reason.Finding = r.withOriginalInputNames(reason.Finding)
		}
		for _, program := range stats.GetPrograms() {
			program.Input = r.withOriginalInputNames(program.Input)
		}
		for _, slow := range stats.GetSlow() {
			slow.SlowRecord = r.withOriginalInputNames(slow.SlowRecord)
			if position := slow.GetPlace(); position != nil {
				position.File = r.withOriginalInputNames(position.File)
			}
		}
	}

	for _, bad := range slices.Concat(f.GetBadRecords(), job.GetStats().GetSkipped()) {
		bad.File = cmp.Or(r.inputNamesByCopyPath[bad.File], bad.File)
		bad.Reason = r.withOriginalInputNames(bad.Reason)
		if bad.FailedInvocation {
			bad.Record = r.withOriginalInputNames(bad.Record)
		}
	}
}

// withOriginalInputNames replaces the paths of temporary copies in a text with the names that the user gave.
func (r *jobRun) withOriginalInputNames(text string) string {
	for path, name := range r.inputNamesByCopyPath {
		text = strings.ReplaceAll(text, path, name)
	}
	return text
}

// redirectedStdinPath returns the path of the file that standard input is redirected from. The file must be a
// regular file that is still unread. Otherwise redirectedStdinPath returns false.
func redirectedStdinPath(stdin *os.File) (string, bool) {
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
	destination  io.Writer
	bytesWritten *atomic.Int64
}

func (c *countingWriter) Write(p []byte) (int, error) {
	n, err := c.destination.Write(p)
	c.bytesWritten.Add(int64(n))
	return n, err
}

// inlineStdin puts the lines of standard input into the job's spec, so that a small input needs no
// upload.
func (r *jobRun) inlineStdin(ctx context.Context) error {
	s := r.spec.GetSource()
	switch {
	case len(s.GetFiles()) > 1:
		return cannotInlineStdinError("it is combined with files")
	case s.GetEncoding() != "":
		return cannotInlineStdinError("it has an encoding")
	case s.GetRecordStart() != "":
		return cannotInlineStdinError("its records have several lines")
	case jobspec.IsCompressed(s.GetCompression()):
		return cannotInlineStdinError("it is compressed")
	case !slices.Contains([]pb.Format{pb.Format_FORMAT_UNSPECIFIED, pb.Format_FORMAT_LINES, pb.Format_FORMAT_JSON}, s.GetFormat()):
		return cannotInlineStdinError("it is " + jobspec.EnumShortName(s.GetFormat()) + ", not lines")
	}

	data, err := readAllCancellable(ctx, io.LimitReader(r.Stdin, jobspec.MaxInlineBytes+1))
	switch {
	case err != nil:
		return fmt.Errorf("read standard input: %w", err)
	case len(data) > jobspec.MaxInlineBytes:
		return cannotInlineStdinError("it is larger than 1 MiB")
	case len(bom.Trim(data)) == 0:
		return cannotInlineStdinError("it is empty")
	case bytes.ContainsRune(data, 0) || !source.MayBeText(data):
		return cannotInlineStdinError("it is not text")
	}

	if s.GetFormat() == pb.Format_FORMAT_UNSPECIFIED {
		s.Format = source.DetectTextFormat(data, source.FirstStepTakesRawBytes(r.spec))
		if s.GetFormat() == pb.Format_FORMAT_CSV {
			return cannotInlineStdinError("it looks like CSV with a header (--format lines sends it as lines)")
		}
	}

	if !source.FirstStepKeepsOwnBytes(r.spec) {
		data = textreader.WithLineFeeds(bom.Trim(data))
	}
	s.Files = nil
	s.Stdin = false
	s.Records = strings.Split(strings.TrimSuffix(string(data), "\n"), "\n")

	if jobspec.UsesInvocationMode(r.spec, jobspec.InvokePerRecord) {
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

func cannotInlineStdinError(reason string) error {
	return invalidRequestf("can't send standard input with the job: %s\n"+
		"Add --upload, save it to a file that the workers can read, or use millrace run.", reason)
}

// readAllCancellable is like io.ReadAll, but returns early with ctx.Err() if ctx ends.
func readAllCancellable(ctx context.Context, from io.Reader) ([]byte, error) {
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

// runsProgramPerWholeLine reports whether a job's first step is a program that runs for each line, and uses no column.
func runsProgramPerWholeLine(spec *pb.JobSpec) bool {
	return source.FirstStepRunsPerLine(spec) && !placeholder.ContainsColumnNumber(spec.GetStages()[0].GetCommand())
}
