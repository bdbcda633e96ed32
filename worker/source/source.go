// Package source turns what a job names as its source into fragments, and
// splits of fragments into records: it lists files, finds out how they are
// written, finds where they may be cut, and reads splits. What is cut, when
// and for whom is decided elsewhere, and so is what becomes of the records;
// the types of columns are the SQL engine's to guess.
package source

import (
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"runtime"
	"strings"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/processor"
	"github.com/millrace/millrace/worker/roots"
	"github.com/millrace/millrace/worker/uploads"
)

// A File is an opened input. *os.File is one.
type File = roots.File

// Options says how a source is reached.
type Options struct {
	// Roots are the door through which every file is listed and opened; all
	// files when nil.
	Roots *roots.Roots
	// Uploads are the files that the job's client has uploaded. If any of them are
	// input, they are the whole source, and Roots are not asked.
	Uploads *uploads.Files
	// Note takes what the job's user is to know of its files, a sentence each; nil for
	// nobody.
	Note func(sentence string)
	// Threads that may work at once; as many as there are cores when 0.
	Threads int
	// AnyText lets Sniff accept UTF-16 as a Packed file, for a program that gets the file's bytes.
	AnyText bool
	// Starts remembers the record starts that readers of this Job have proven. It may be nil.
	Starts *Starts
	Job    uint64
}

// below is an entry of a source as a path: relative ones start from the folder that
// the source gives, or the worker's own.
func below(src *pb.Source, entry string) string {
	if src.GetFolder() == "" || filepath.IsAbs(entry) || entry == "" {
		return entry
	}
	folder := src.GetFolder()
	if hasMeta(entry) {
		folder = escapeMeta(folder)
	}
	return strings.TrimSuffix(folder, "/") + "/" + strings.TrimPrefix(entry, "./")
}

// escapeMeta makes a path that stands for itself where a pattern is read.
func escapeMeta(path string) string {
	var escaped strings.Builder
	for _, c := range path {
		if strings.ContainsRune(`*?[]{}\`, c) {
			escaped.WriteByte('\\')
		}
		escaped.WriteRune(c)
	}
	return escaped.String()
}

// uploaded says that the source is files that the job's client has uploaded.
func (o Options) uploaded() bool { return len(o.Uploads.Inputs()) > 0 }

// Path is where a file of the source lies for who opens it by itself.
func (o Options) Path(path string) (string, error) {
	switch {
	case o.uploaded():
		return o.Uploads.Path(path)
	case o.Roots.Plain():
		return path, nil
	}
	real, err := o.Roots.Real(path)
	if err != nil {
		err = processor.InputGone("%v", err)
	}
	return real, err
}

func (o Options) open(path string) (File, error) {
	if o.uploaded() {
		return o.Uploads.Open(path)
	}
	return o.Roots.OpenAt(path)
}

func (o Options) threads() int {
	if o.Threads > 0 {
		return o.Threads
	}
	return runtime.GOMAXPROCS(0)
}

// Problem is what is wrong with a source, so that its user can mend it.
type Problem struct {
	// Kind says what sort of thing is wrong.
	Kind ProblemKind
	// Path is the file, folder or pattern it is about.
	Path string
	// Other is the second file of a conflict.
	Other string
	// Text says what is wrong, without the path.
	Text string
	// Err is the cause, where there is one.
	Err error
}

// ProblemKind is a sort of problem.
type ProblemKind int

// The kinds of problems.
const (
	// NoMatch is a pattern or path that names nothing here; another worker may
	// see more.
	NoMatch ProblemKind = iota
	// Outside is a path that this worker does not serve; another may.
	Outside
	// Unreadable is a file or folder that can't be opened or read.
	Unreadable
	// Conflict is two files that can't be of one source.
	Conflict
	// Malformed is a file whose content isn't what it claims to be.
	Malformed
	// Unsupported is an input of a sort that can't be read.
	Unsupported
)

// Elsewhere says that another worker, which sees other files, may not have the
// problem.
func (p *Problem) Elsewhere() bool {
	return p.Kind == NoMatch || p.Kind == Outside || errors.Is(p.Err, fs.ErrNotExist)
}

// Error is a sentence that names what it is about.
func (p *Problem) Error() string {
	if p.Kind == Outside {
		return p.Err.Error() // which names the path
	}
	if p.Err != nil {
		return fmt.Sprintf("%s: %s: %v", p.Path, p.Text, p.Err)
	}
	return fmt.Sprintf("%s: %s", p.Path, p.Text)
}

// Unwrap is the cause.
func (p *Problem) Unwrap() error { return p.Err }

// MaxRecordBytes is the longest record that a source may have.
func MaxRecordBytes(src *pb.Source) int64 {
	if src != nil && src.MaxRecordBytes != nil {
		return src.GetMaxRecordBytes()
	}
	return api.DefaultRecordBytes
}
