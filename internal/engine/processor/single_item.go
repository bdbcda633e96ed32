package processor

import (
	"errors"

	"github.com/millrace/millrace/internal/contract/placeholder"
	"github.com/millrace/millrace/internal/engine/access/sandboxdir"
)

// SingleItemState is the state that the steps share when a batch consists of one item. It needs no lock, because a step
// starts only after the previous step has written something or has ended.
type SingleItemState struct {
	// DisplayName identifies the item in messages. It is the input file's name, or the values with which the first
	// program was run.
	DisplayName string
	// IntermediateName is the name of the file or folder that the latest program has left in IntermediateFolder for the
	// next one.
	IntermediateName   string
	IntermediateFolder *sandboxdir.Folder
	// PlaceholderNames and PlaceholderValues describe the item, for the next program's placeholders.
	PlaceholderNames  placeholder.ColumnNames
	PlaceholderValues placeholder.Values
}

// NamedOutput is the output file of one item.
type NamedOutput interface {
	// ClaimName sets the output file's name from the values of an invocation. It need not be called if the output is
	// named after an input file. It returns ErrItemSkipped if the file exists and the job skips existing outputs.
	ClaimName(placeholder.ColumnNames, placeholder.Values) error
	// Path returns the file's final path or URL.
	Path() string
	// CopyFrom copies a file or a folder, which becomes the output instead of any bytes that the step writes. The
	// companions are further entries whose names begin with name. Each is saved beside the output, with the same ending.
	CopyFrom(from *sandboxdir.Folder, name string, companions []string) error
}

// ErrItemSkipped ends a single-item batch successfully, without an output. No later step starts.
var ErrItemSkipped = errors.New("the item needs no invocation")
