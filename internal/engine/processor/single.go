package processor

import (
	"errors"

	"github.com/millrace/millrace/internal/contract/placeholder"
	"github.com/millrace/millrace/internal/engine/sandboxdir"
)

// Single is the state that the steps share when a batch consists of one item. It needs no lock, because a step
// starts only after the previous step has written something or has ended.
type Single struct {
	// Item identifies the item in messages. It is the input file's name, or the values with which the first
	// program was run.
	Item string
	// Made is the name of the file or folder that the latest program has left in Folder for the next one.
	Made   string
	Folder *sandboxdir.Folder
	// Names and Values describe the item, for the next program's placeholders.
	Names  placeholder.Names
	Values placeholder.Values
}

// NamedOutput is the output file of one item.
type NamedOutput interface {
	// Claim sets the output file's name from the values of an invocation. It need not be called if the output is named
	// after an input file. It returns ErrNothingToDo if the file exists and the job skips existing outputs.
	Claim(placeholder.Names, placeholder.Values) error
	// Path returns the file's final path or URL.
	Path() string
	// Take copies a file or a folder, which becomes the output instead of any bytes that the step writes.
	Take(from *sandboxdir.Folder, name string) error
}

// ErrNothingToDo ends a single-item batch successfully, without an output. No later step starts.
var ErrNothingToDo = errors.New("the item needs no invocation")
