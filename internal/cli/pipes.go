package cli

import (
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

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cli/jobflags"
	sources "github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/view"
)

// Standard input and pipes can be read only once, so a job reads stored copies of them.

const (
	// stdinName stands for standard input in a list of files.
	stdinName = "-"
	// stdinPath is the name of standard input in messages and in the column filename.
	stdinPath = "/dev/stdin"
)

// reads reports whether a job reads standard input.
func reads(spec *pb.JobSpec) bool {
	return spec.GetSource().GetStdin() || slices.Contains(spec.GetSource().GetFiles(), stdinName)
}

// pipesOf returns the pipes among a job's files and tables, such as /dev/fd/63 for <(…). It maps
// each name to its path.
func pipesOf(spec *pb.JobSpec) map[string]string {
	pipes := map[string]string{}
	add := func(folder, name string) {
		if info, err := os.Stat(absolute(folder, name)); err == nil && info.Mode()&fs.ModeNamedPipe != 0 {
			pipes[name] = absolute(folder, name)
		}
	}
	for _, name := range spec.GetTables() {
		add("", name)
	}
	for _, name := range spec.GetSource().GetFiles() {
		add(spec.GetSource().GetFolder(), name)
	}
	return pipes
}

// storePipes replaces standard input and pipes with files in folder: copies, or a link to the
// file that standard input comes from.
func (r *job) storePipes(ctx context.Context, folder string) error {
	s, pipes := jobflags.EnsureSource(r.spec), pipesOf(r.spec)
	switch piped := slices.ContainsFunc(s.GetFiles(), func(name string) bool { return pipes[name] != "" }); {
	case piped && r.spec.GetFollow() != nil:
		return usage("a stream can follow a pipe only as standard input: write PROGRAM | millrace run --follow … -")
	case piped && r.spec.GetSink().GetFiles().GetName() != "":
		return usage("--output-name names files after their inputs, but an input is a pipe: leave it out, or name input files")
	}
	if reads(r.spec) {
		r.unnamed = r.spec.GetStages()[0].GetSql() != ""
		switch {
		case r.spec.GetFollow() != nil:
			s.Stdin, s.Files = true, nil
		case s.GetStdin():
			s.Stdin, s.Files = false, []string{stdinName}
		}
	}
	if slices.Contains(s.GetFiles(), stdinName) {
		pipes[stdinPath] = stdinName
	}
	if len(pipes) == 0 {
		return nil
	}
	r.stored = map[string]string{}
	if err := r.spool(ctx, folder, pipes); err != nil {
		if status, ok := isInterrupted(ctx); ok {
			return &exitError{status, context.Cause(ctx)}
		}
		return failed(err)
	}
	for i, name := range s.GetFiles() {
		if name == stdinName {
			name = stdinPath
		}
		if pipes[name] != "" {
			s.Files[i] = sources.CopyPath(folder, name)
		}
	}
	for table, name := range r.spec.GetTables() {
		if pipes[name] != "" {
			r.spec.Tables[table] = sources.CopyPath(folder, name)
		}
	}
	return nil
}

// spool copies pipes until they end, or ctx does. It reads all at once, because one program may
// write to several.
func (r *job) spool(ctx context.Context, folder string, pipes map[string]string) error {
	var copied atomic.Int64
	names := strings.Replace(strings.Join(slices.Sorted(maps.Keys(pipes)), ", "), stdinPath, "standard input", 1)
	r.progress.say(func() string { return "reading " + view.Plain(names) + ": " + view.Size(copied.Load()) })
	defer r.progress.say(nil)
	done := make(chan error, len(pipes))
	for name, from := range pipes {
		to := sources.CopyPath(folder, name)
		if err := os.MkdirAll(filepath.Dir(to), 0o700); err != nil {
			return err
		}
		r.stored[to] = name
		if file, ok := redirected(r.app.stdin); ok && from == stdinName {
			r.stored[file] = name
			done <- os.Symlink(file, to)
			continue
		}
		go func() {
			err := r.app.copyPipe(from, to, &copied)
			if err != nil {
				err = fmt.Errorf("read %s: %w", name, err)
			}
			done <- err
		}()
	}
	for range pipes {
		select {
		case <-ctx.Done(): // a read may never end, but the process is about to
			return ctx.Err()
		case err := <-done:
			if err != nil {
				return err
			}
		}
	}
	return nil
}

func (a *app) copyPipe(from, to string, copied *atomic.Int64) (err error) {
	pipe := a.stdin
	if from != stdinName {
		if pipe, err = os.Open(from); err != nil {
			return err
		}
		defer pipe.Close()
	}
	file, err := os.OpenFile(to, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	_, err = io.Copy(file, &countingReader{pipe, copied})
	return errors.Join(err, file.Close())
}

// namePipes makes a job's messages name the pipes in place of their copies.
func (r *job) namePipes(of *pb.Job) {
	f := of.GetFailure()
	for path, name := range r.stored {
		if f != nil {
			f.Message, f.Detail = strings.ReplaceAll(f.Message, path, name), strings.ReplaceAll(f.Detail, path, name)
		}
		for _, bad := range slices.Concat(f.GetBadRecords(), of.GetStats().GetSkipped()) {
			if bad.File == path {
				bad.File = name
			}
		}
	}
}

// redirected returns the file that standard input comes from, if it is still unread.
func redirected(stdin *os.File) (string, bool) {
	path, err := os.Readlink(fmt.Sprintf("/proc/self/fd/%d", stdin.Fd()))
	if err != nil {
		return "", false
	}
	offset, err := stdin.Seek(0, io.SeekCurrent)
	if err != nil || offset != 0 {
		return "", false
	}
	itself, err := stdin.Stat()
	if err != nil || !itself.Mode().IsRegular() {
		return "", false
	}
	named, err := os.Stat(path) // deleted, or another by now
	return path, err == nil && os.SameFile(itself, named)
}

type countingReader struct {
	from io.Reader
	read *atomic.Int64
}

func (c *countingReader) Read(p []byte) (int, error) {
	n, err := c.from.Read(p)
	c.read.Add(int64(n))
	return n, err
}
