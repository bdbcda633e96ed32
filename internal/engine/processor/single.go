package processor

import (
	"errors"
	"io/fs"

	"github.com/millrace/millrace/internal/placeholder"
)

// Single is the state that the steps of a batch share if that batch is one item. A step starts only when the one
// before has written something or has ended, so there is no lock.
type Single struct {
	// Item is the input file's name, or the values of the first run.
	Item string
	// Made is the file or folder that the latest program has left for the next one.
	Made string
	// Names and Values are those of the item, for the placeholders of that next program.
	Names  placeholder.Names
	Values placeholder.Values
}

// NamedOutput is the output file of one item.
type NamedOutput interface {
	// Claim names the file after the values of a run. A file that is named after an input file needs no call.
	// The error is ErrNothingToDo if the file exists, and the job skips it.
	Claim(placeholder.Names, placeholder.Values) error
	// Path returns the file's final path or URL.
	Path() string
	// Take copies a file or a folder, which becomes the output in place of any bytes.
	Take(from fs.FS, name string) error
}

// ErrNothingToDo ends a batch of one item with success, and without an output. No later step starts.
var ErrNothingToDo = errors.New("the item needs no run")
