// Package sink puts the results of a job into files of a folder so that no reader
// of the folder ever sees half a file, or one of an attempt that lost. Attempts write
// aside, under their fence. Then a commit in two steps, each as good when it is done
// again, lists what it will do, and moves the winners in place. Which attempts won is
// decided by the ledger, and how results are encoded by the step before.
//
// Files lie aside in a hidden folder, which who plans the job makes: beside the
// sink's when that isn't there yet, so that it appears by one rename, or else inside of
// it. A marker tells every worker that it sees the same one. All that a commit does
// moves something out of that folder or into it. With its end the folder is gone, and
// nobody who comes late, or wakes up, can do anything any more.
package sink

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/processor"
	"github.com/millrace/millrace/worker/roots"
)

const (
	// asidePrefix begins the name of the folder aside; readers of data folders pass
	// over such names.
	asidePrefix = "_millrace-"
	// SuccessMark is the file that says that everything is in place, and what.
	SuccessMark = "_SUCCESS"
)

// files are those that a worker may reach: [roots.Roots]. Tests stop at any change.
type files interface {
	CheckWritable(path string) error
	Real(path string) (string, error)
	Stat(path string) (fs.FileInfo, error)
	Lstat(path string) (fs.FileInfo, error)
	Open(path string) (*os.File, error)
	ReadDir(path string) ([]fs.DirEntry, error)
	ReadFile(path string) ([]byte, error)
	Create(path string) (*os.File, error)
	Mkdir(path string) error
	MkdirAll(path string) error
	Rename(from, to string) error
	RemoveAll(path string) error
}

// Folder is the sink of one job.
type Folder struct {
	roots     files
	path      string
	overwrite bool
	job       string // its identifier, and which retry it is
	extension string
	marker    string // what the marker says
	pattern   string // by which files are named after their inputs; empty for numbers
	inputs    string // the folder that all inputs lie in, where files are named after them
}

// In is the sink that a job asks for, below a worker's roots. Nothing is touched
// yet.
func In(r *roots.Roots, job *pb.JobContext) *Folder {
	files, name := job.GetSpec().GetSink().GetFiles(), job.GetJobId()
	if n := job.GetRetry(); n > 0 { // its end must not touch what lies aside of the next one
		name = fmt.Sprintf("%s-retry-%d", name, n)
	}
	return &Folder{
		roots:     r,
		path:      files.GetFolder(),
		overwrite: files.GetOverwrite(),
		job:       name,
		extension: extension(job.GetPlan().GetResultFormat()),
		marker:    job.GetPlan().GetSinkMarker(),
		pattern:   files.GetName(),
		inputs:    job.GetPlan().GetInputFolder(),
	}
}

func extension(format pb.Format) string {
	switch format {
	case pb.Format_FORMAT_CSV:
		return ".csv"
	case pb.Format_FORMAT_JSON:
		return ".jsonl"
	case pb.Format_FORMAT_PARQUET:
		return ".parquet"
	case pb.Format_FORMAT_ARROW:
		return ".arrows"
	}
	return ".txt"
}

// Check fails when the folder may not be written to: it is a file, or it holds
// something and overwriting was not asked for. What another job left there that
// was killed counts too: it may still run. What this one left does not: it is
// planned again.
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
			if strings.HasPrefix(held, asidePrefix) && !strings.HasSuffix(held, beforeSuffix) {
				held += ", the files of a job that still runs or can be retried"
			}
			return processor.Fatal("the output folder %s is not empty (it holds %s): choose another, or replace its files with the job's sink.files.overwrite",
				f.path, held)
		}
	}
	return nil
}

// unusable is the failure of the folder: one that another worker may not meet
// where this one does not serve the folder.
func (f *Folder) unusable(what string, err error) error {
	var outside *roots.Outside
	switch {
	case errors.As(err, &outside) && filepath.IsAbs(f.path):
		outside.Path = f.path
		return processor.InputGone("the output folder: %v", outside)
	case errors.Is(err, syscall.ENOSPC):
		return fmt.Errorf("the output folder: %w", err)
	}
	var at *fs.PathError
	if errors.As(err, &at) {
		err = at.Err
	}
	return processor.Fatal("the output folder %s %s: %v", f.path, what, err)
}

// CheckInputs fails when the folder would be overwritten with input files in
// it.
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
