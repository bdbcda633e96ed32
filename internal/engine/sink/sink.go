// Package sink writes a job's result into a folder, where readers never see half a file, or a file of an
// attempt that lost. Attempts write into a hidden staging folder. The commit then has two idempotent
// steps: it lists its changes, and it moves the winners' files into place. The ledger decides which
// attempts win.
//
// The planner creates the staging folder. It lies inside the output folder, or beside it if that doesn't
// exist yet and can appear by one rename. A marker proves that all workers see the same folder. Every
// change of a commit moves something into or out of the staging folder. The commit ends by removing that,
// so a late worker can change nothing.
package sink

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/roots"
)

const (
	// stagingPrefix begins the staging folder's name. Readers of data folders skip such names.
	stagingPrefix = "_millrace-"
	// SuccessMark is the file that appears once all output files are in place. It is empty, because Polars
	// would read it as data otherwise. It also begins the name of a job's receipt: see Folder.receipt.
	SuccessMark = "_SUCCESS"
)

// files is the part of [roots.Roots] that a Folder uses. Tests wrap it to stop at any change.
type files interface {
	CheckWritable(path string) error
	Real(path string) (string, error)
	Stat(path string) (fs.FileInfo, error)
	Lstat(path string) (fs.FileInfo, error)
	Open(path string) (*os.File, error)
	ReadDir(path string) ([]fs.DirEntry, error)
	Create(path string) (*os.File, error)
	Mkdir(path string) error
	MkdirAll(path string) error
	Rename(from, to string) error
	RemoveAll(path string) error
}

// Folder is the output folder of one job.
type Folder struct {
	roots       files
	path        string
	overwrite   bool
	job         string // the job's ID and its retry number
	extension   string
	marker      string   // see Mark
	partitionBy []string // the columns that name subfolders
	pattern     string   // names files after their inputs; empty for numbered files
	inputs      string   // the common folder of all inputs, if there is a pattern
}

// In returns a job's output folder, below a worker's roots. It touches no file.
func In(r *roots.Roots, job *pb.JobContext) *Folder {
	files, name := job.GetSpec().GetSink().GetFiles(), job.GetJobId()
	if n := job.GetRetry(); n > 0 { // a retry's cleanup must not touch the next retry's files
		name = fmt.Sprintf("%s-retry-%d", name, n)
	}
	return &Folder{
		roots:       r,
		path:        files.GetFolder(),
		overwrite:   files.GetOverwrite(),
		job:         name,
		extension:   cmp.Or(extensions[job.GetPlan().GetResultFormat()], ".txt"),
		marker:      job.GetPlan().GetSinkMarker(),
		pattern:     files.GetName(),
		partitionBy: files.GetPartitionBy(),
		inputs:      job.GetPlan().GetInputFolder(),
	}
}

var extensions = map[pb.Format]string{
	pb.Format_FORMAT_CSV: ".csv", pb.Format_FORMAT_JSON: ".jsonl", pb.Format_FORMAT_PARQUET: ".parquet", pb.Format_FORMAT_ARROW: ".arrows",
}

// Check fails if the folder is a file, or if it has entries and the job doesn't overwrite. Another job's
// staging folder counts as an entry, because that job may still run. The job's own doesn't.
func (f *Folder) Check() error {
	info, err := f.roots.Stat(f.path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		if _, err := f.roots.Lstat(f.path); err == nil {
			return processor.Fatal("the output folder %s is a broken link: create its target, or choose another folder", f.path)
		}
		return nil
	case err == nil && !info.IsDir():
		return processor.Fatal("the output folder %s is a file: name a folder", f.path)
	case err == nil && f.overwrite:
		return nil
	}
	entries, err := f.roots.ReadDir(f.path)
	if err != nil {
		return f.unusable("can't be used", err)
	}
	for _, entry := range entries {
		if !strings.HasPrefix(entry.Name()+".", f.hidden()+".") {
			held := entry.Name()
			if strings.HasPrefix(held, stagingPrefix) && !strings.HasSuffix(held, beforeSuffix) {
				held += ", the files of a job that still runs or can be retried"
			}
			return processor.Fatal("the output folder %s is not empty (it holds %s): choose another, or replace its files with the job's sink.files.overwrite",
				f.path, held)
		}
	}
	return nil
}

// unusable describes an error of the folder. Another worker may retry if the folder is outside this
// worker's roots.
func (f *Folder) unusable(what string, err error) error {
	var outside *roots.Outside
	switch {
	case errors.As(err, &outside) && filepath.IsAbs(f.path):
		outside.Path = f.path
		return processor.InputGone("the output folder: %v", outside)
	case errors.Is(err, syscall.ENOSPC):
		return fmt.Errorf("the output folder: %w", err)
	}
	if at, is := errors.AsType[*fs.PathError](err); is {
		err = at.Err
	}
	return processor.Fatal("the output folder %s %s: %v", f.path, what, err)
}

// CheckInputs fails if overwriting the folder would remove an input file.
func (f *Folder) CheckInputs(fragments []*pb.Fragment) error {
	if !f.overwrite {
		return nil
	}
	folder, err := filepath.Abs(f.path)
	if err != nil {
		return fmt.Errorf("the output folder: %w", err)
	}
	if real, err := f.roots.Real(folder); err == nil {
		folder = real
	}
	inside := func(path string) bool { return strings.HasPrefix(path, strings.TrimSuffix(folder, "/")+"/") }
	for _, fragment := range fragments {
		path := fragment.GetPath()
		if real, err := f.roots.Real(filepath.Dir(path)); err == nil {
			path = filepath.Join(real, filepath.Base(path))
		}
		target, err := f.roots.Real(path) // a link elsewhere may lead there
		if inside(path) || err == nil && inside(target) {
			return processor.Fatal("the output folder %s holds %s, which is input: overwriting would remove it; name another folder",
				f.path, fragment.GetPath())
		}
	}
	return nil
}
