package output

import (
	"cmp"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
)

// file is a single output file that the client writes, as in `-o out.parquet`. The result goes to a
// temporary file first. That file is renamed when the result is complete.
type file struct {
	path      string // as the user typed it
	overwrite bool

	target     string // the final destination: path, with symbolic links resolved
	temp       *os.File
	tempPath   string
	unnamed    bool           // temp has no name yet (O_TMPFILE); commit links it to tempPath
	compressor io.WriteCloser // writes to temp; nil before the first write
	unsent     int            // bytes written since the last call of startWriteback
	saved      fs.FileInfo    // describes the finished file; nil until commit
}

// Create returns a Writer for the file at path. The path's extension selects the format and the
// compression. The file appears only when Commit is called. The caller must close the Writer.
func Create(path string, overwrite bool) (*Writer, error) {
	f := &file{path: path, overwrite: overwrite}
	if ext := source.Unwritable(path); ext != "" {
		return nil, api.Errorf(api.Invalid, "can't write %s files: use .parquet, .arrow, .csv, .json or .txt, and .gz or .zst to compress text. "+
			"For a folder, write %s/; for a program's own output, redirect standard output", ext, path)
	}
	if ext := strings.ToLower(filepath.Ext(path)); ext != f.extension() && source.FormatCalled(path) > pb.Format_FORMAT_JSON {
		return nil, api.Errorf(api.Invalid, "can't write %s: only text, CSV and JSON can be compressed this way; remove %s", path, ext)
	}
	old, err := os.Stat(path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
	case err != nil:
		return nil, err
	case !old.Mode().IsRegular():
		return nil, api.Errorf(api.Invalid, "%s is not a regular file: give --output a file name, or redirect standard output", path)
	case !overwrite:
		return nil, f.errExists()
	}
	if err := f.createTemp(old); err != nil {
		return nil, fmt.Errorf("can't create a file in the folder %s: %w", filepath.Dir(f.target), cmp.Or(errors.Unwrap(err), err))
	}
	return &Writer{to: f, file: f}, nil
}

// CanReset reports whether Reset can discard the data written so far. It reports true for a Writer from
// Create, and false for a Writer from New.
func (w *Writer) CanReset() bool { return w.file != nil }

// Reset discards all data that was written to the output file. Call it only if CanReset reports true.
func (w *Writer) Reset() error {
	if w.err == nil {
		w.err = w.file.truncate()
	}
	return w.err
}

// Commit gives the output file its final name. Call Commit after the whole result is written. It does
// nothing for a Writer from New.
func (w *Writer) Commit() error {
	if w.file != nil && w.err == nil {
		w.err = w.file.commit()
	}
	return w.err
}

// Saved returns the path and size of the output file after Commit. It returns nil if no file was
// committed.
func (w *Writer) Saved() *pb.SavedOutput {
	if w.file == nil || w.file.saved == nil {
		return nil
	}
	return &pb.SavedOutput{Path: strings.ToValidUTF8(w.file.path, "\uFFFD"), Bytes: w.file.saved.Size()}
}

// Close removes the temporary file, if there is one.
func (w *Writer) Close() {
	if w.file != nil {
		w.file.temp.Close()
		os.Remove(w.file.tempPath)
	}
}

func (f *file) errExists() error {
	return api.Errorf(api.Conflict, "%s already exists: add --overwrite to replace it", f.path)
}

// extension returns the file's extension, ignoring a compression suffix: ".csv" for out.csv.gz. It
// returns "" if f is nil.
func (f *file) extension() string {
	if f == nil {
		return ""
	}
	_, name := api.CompressionOf(strings.ToLower(f.path))
	return filepath.Ext(name)
}

// delimiter returns the CSV delimiter that the file's extension implies, such as a tab for .tsv. A result
// of 0 means the default, a comma.
func (f *file) delimiter() byte {
	return map[string]byte{".tsv": '\t', ".tab": '\t', ".psv": '|'}[f.extension()]
}

// formatFor returns the format in which to write the file, given the format that the job produces. It
// returns "" if the result needs no conversion. For example, the lines from `--command 'jq -c .' -o
// out.json` already are JSON.
func (f *file) formatFor(produced pb.Format) string {
	named := source.FormatCalled(f.path)
	linesToText := produced <= pb.Format_FORMAT_LINES && named <= pb.Format_FORMAT_JSON
	textToLines := produced != pb.Format_FORMAT_ARROW && named == pb.Format_FORMAT_LINES
	if linesToText || textToLines {
		return ""
	}
	return api.ShortName(named)
}

// createTemp creates the temporary file. The parameter old describes the file that the output replaces,
// and is nil for a new file. The temporary file gets the old file's permissions.
func (f *file) createTemp(old fs.FileInfo) (err error) {
	resolved, _ := filepath.EvalSymlinks(f.path) // empty for a new file
	f.target = cmp.Or(resolved, f.path)
	folder, _ := filepath.Split(f.target)
	// The leading dot hides the file from the input patterns of other jobs.
	f.tempPath = folder + ".millrace-" + rand.Text()
	mode := fs.FileMode(0o666)
	if old != nil {
		mode = old.Mode().Perm()
	}
	if f.temp, f.unnamed = createUnnamed(folder+".", mode); !f.unnamed {
		f.temp, err = os.OpenFile(f.tempPath, os.O_WRONLY|os.O_CREATE|os.O_EXCL, mode)
	}
	return err
}

// writebackBytes is how much output accumulates before the kernel is asked to write it to disk. Writing
// while the job runs keeps the final sync short.
const writebackBytes = 8 << 20

// Write appends to the temporary file, with the compression that the file's name implies.
func (f *file) Write(p []byte) (n int, err error) {
	if f.compressor == nil {
		if f.compressor, err = sink.Compressed(f.temp, f.path, p); err != nil {
			return 0, err
		}
	}
	if f.unsent += len(p); f.unsent >= writebackBytes {
		f.unsent = 0
		startWriteback(f.temp)
	}
	return f.compressor.Write(p)
}

// commit syncs the temporary file and moves it into place.
func (f *file) commit() error {
	if _, err := f.Write(nil); err != nil { // an empty result still needs the compression's header
		return err
	}
	if err := errors.Join(f.compressor.Close(), f.temp.Sync()); err != nil {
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

// rename gives the temporary file its final name. Without --overwrite, rename fails if another file with
// that name has appeared while the job ran.
func (f *file) rename() error {
	if !f.overwrite {
		if os.Link(f.tempPath, f.target) == nil {
			return nil
		}
		// The link failed. Either the target exists, or the file system lacks hard links and needs
		// os.Rename.
		if _, err := os.Lstat(f.target); err == nil {
			return f.errExists()
		}
	}
	return os.Rename(f.tempPath, f.target)
}

// truncate empties the temporary file.
func (f *file) truncate() (err error) {
	if f.compressor != nil {
		err, f.compressor = f.compressor.Close(), nil
	}
	_, seekErr := f.temp.Seek(0, io.SeekStart)
	return errors.Join(err, seekErr, f.temp.Truncate(0))
}
