package cli

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cli/jobflags"
	sinks "github.com/millrace/millrace/internal/engine/sink"
	sources "github.com/millrace/millrace/internal/engine/source"
)

// outputFile is the file of `-o out.parquet`. The job knows nothing about it: the client reads the
// result as it does for standard output, writes it to a temporary file, and renames that file when
// the job is done.
type outputFile struct {
	path      string // as the user typed it
	overwrite bool

	target   string // path, with a symbolic link resolved
	temp     *os.File
	tempPath string
	unnamed  bool           // temp isn't linked to tempPath until commit
	to       io.WriteCloser // compresses into temp; nil before the first write
	unsent   int            // bytes since the last startWriteback
	saved    fs.FileInfo    // nil until commit
}

// extension returns the file's extension without the compression, or "" for a nil file.
func (f *outputFile) extension() string {
	if f == nil {
		return ""
	}
	_, name := api.CompressionOf(strings.ToLower(f.path))
	return filepath.Ext(name)
}

// delimiter returns the CSV delimiter for the file's extension, or 0 for a comma.
func (f *outputFile) delimiter() byte {
	return map[string]byte{".tsv": '\t', ".tab": '\t', ".psv": '|'}[f.extension()]
}

// formatFor returns the file's format for a result in the format made. It returns "" to keep the
// result unchanged: the lines of `--command 'jq -c .' -o out.json` already are JSON.
func (f *outputFile) formatFor(made pb.Format) string {
	named := sources.FormatCalled(f.path)
	if made <= pb.Format_FORMAT_LINES && named <= pb.Format_FORMAT_JSON || named == pb.Format_FORMAT_LINES && made != pb.Format_FORMAT_ARROW {
		return ""
	}
	return api.ShortName(named)
}

// openOutput returns the destination of a result: f, or standard output if f is nil. It finds
// problems with the file before the job starts. The caller must close the output.
func (a *app) openOutput(ctx context.Context, spec *pb.JobSpec, f *outputFile) (*output, error) {
	if f == nil {
		return &output{to: a.stdout}, nil
	}
	if ext := strings.ToLower(filepath.Ext(f.path)); slices.Contains(jobflags.UnsupportedCompressions, ext) {
		return nil, usage("can't write %s files: use .gz or .zst", ext)
	} else if ext != f.extension() && sources.FormatCalled(f.path) > pb.Format_FORMAT_JSON {
		return nil, usage("can't write %s: only text, CSV and JSON can be compressed this way; remove %s", f.path, ext)
	}
	old, err := os.Stat(f.path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
	case err != nil:
		return nil, failed(err)
	case !old.Mode().IsRegular():
		return nil, usage("%s is not a regular file: give --output a file name, or redirect standard output", f.path)
	case a.isInput(ctx, spec, old):
		return nil, usage("%s is also an input of the job: choose another --output, or narrow the input", f.path)
	case !f.overwrite:
		return nil, failed(f.errExists())
	}
	if err := f.create(old); err != nil {
		return nil, failed(fmt.Errorf("can't create a file in the folder %s: %w", filepath.Dir(f.target), cmp.Or(errors.Unwrap(err), err)))
	}
	return &output{to: f.temp, file: f}, nil
}

func (f *outputFile) errExists() error {
	return fmt.Errorf("%s already exists: add --overwrite to replace it", f.path)
}

// isInput reports whether the job reads file, as a source, as a table or on standard input.
func (a *app) isInput(ctx context.Context, spec *pb.JobSpec, file fs.FileInfo) bool {
	if stdin, err := a.stdin.Stat(); err == nil && reads(spec) && os.SameFile(stdin, file) {
		return true
	}
	holds := func(folder, pattern string) bool {
		// The job itself reports patterns that can't be listed.
		found, _ := sources.List(ctx, &pb.Source{Folder: folder, Files: []string{pattern}}, sources.Options{})
		return slices.ContainsFunc(found, func(f *pb.Fragment) bool {
			input, err := os.Stat(f.GetPath())
			return err == nil && os.SameFile(input, file)
		})
	}
	return slices.ContainsFunc(spec.GetSource().GetFiles(), func(p string) bool { return holds(spec.GetSource().GetFolder(), p) }) ||
		slices.ContainsFunc(api.Tables(spec), func(t *pb.Table) bool { return holds(t.GetSource().GetFolder(), t.GetSource().GetFiles()[0]) })
}

// create opens the temporary file, with the permissions of the file it replaces, if any.
func (f *outputFile) create(old fs.FileInfo) (err error) {
	resolved, _ := filepath.EvalSymlinks(f.path) // empty for a new file
	f.target = cmp.Or(resolved, f.path)
	folder, _ := filepath.Split(f.target)
	f.tempPath = folder + ".millrace-" + rand.Text() // patterns skip names that start with a dot
	mode := fs.FileMode(0o666)
	if old != nil {
		mode = old.Mode().Perm()
	}
	if f.temp, f.unnamed = createUnnamed(folder+".", mode); !f.unnamed {
		f.temp, err = os.OpenFile(f.tempPath, os.O_WRONLY|os.O_CREATE|os.O_EXCL, mode)
	}
	return err
}

// writebackBytes is how much output gathers before it is sent to the disk. The disk then works
// while the job runs, and commit has little to wait for.
const writebackBytes = 8 << 20

// Write appends to the temporary file, compressed as the file's name says.
func (f *outputFile) Write(p []byte) (n int, err error) {
	if f.to == nil {
		if f.to, err = sinks.Compressed(f.temp, f.path, p); err != nil {
			return 0, err
		}
	}
	if f.unsent += len(p); f.unsent >= writebackBytes {
		f.unsent = 0
		startWriteback(f.temp)
	}
	return f.to.Write(p)
}

// commit moves the complete file into place.
func (f *outputFile) commit() error {
	if _, err := f.Write(nil); err != nil { // an empty result still needs the compression's header
		return err
	}
	if err := errors.Join(f.to.Close(), f.temp.Sync()); err != nil {
		return err
	}
	if f.unnamed {
		if err := linkUnnamed(f.temp, f.tempPath); err != nil {
			return err
		}
	}
	err := f.rename()
	if err == nil {
		f.saved, err = f.temp.Stat()
	}
	return err
}

// rename gives the temporary file its final name. Without --overwrite, a file that appeared while
// the job ran is kept.
func (f *outputFile) rename() error {
	if !f.overwrite {
		if os.Link(f.tempPath, f.target) == nil {
			return nil
		}
		if _, err := os.Lstat(f.target); err == nil { // otherwise the file system has no hard links
			return f.errExists()
		}
	}
	return os.Rename(f.tempPath, f.target)
}

// rereading is a submit option. It lets a job start again after it has sent rows, if they go to
// a temporary file.
func (o *output) rereading(r *pb.SubmitJobRequest) {
	if o.file != nil {
		api.Rereading()(r)
	}
}

// fill calls write. If the job starts again meanwhile, fill empties the temporary file and calls
// write again.
func (o *output) fill(write func() error) error {
	err := write()
	if err == nil || o.file == nil || o.err != nil || api.CodeOf(err) != api.Stale {
		return err
	}
	if o.err = o.file.empty(); o.err != nil {
		return o.err
	}
	return write()
}

// empty discards all that was written to the temporary file.
func (f *outputFile) empty() (err error) {
	if f.to != nil {
		err, f.to = f.to.Close(), nil
	}
	_, seek := f.temp.Seek(0, io.SeekStart)
	return errors.Join(err, seek, f.temp.Truncate(0))
}

// commit finishes the output after the whole result was written. An error is kept in o.err.
func (o *output) commit() {
	if o.file != nil && o.err == nil {
		o.err = o.file.commit()
	}
}

// close removes the temporary file, if there is one.
func (o *output) close() {
	if o.file != nil {
		o.file.temp.Close()
		os.Remove(o.file.tempPath)
	}
}
