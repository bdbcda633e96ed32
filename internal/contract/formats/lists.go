package formats

import (
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
)

// IsText selects the text formats.
func IsText(r *Descriptor) bool { return r.IsText }

// IsPipeable selects the formats that external programs can read and write.
func IsPipeable(r *Descriptor) bool { return r.IsPipeable }

// IsLakehouseTable selects the formats of tables, which are folders with a log.
func IsLakehouseTable(r *Descriptor) bool {
	return r.ID == pb.Format_FORMAT_DELTA || r.ID == pb.Format_FORMAT_ICEBERG
}

// IsWritableAsFile selects the formats in which a result can be written as a single file.
func IsWritableAsFile(r *Descriptor) bool { return !r.IsInputOnly && !IsLakehouseTable(r) }

// WritesColumns selects the Writable formats that preserve a result's columns.
func WritesColumns(r *Descriptor) bool { return IsWritableAsFile(r) && r.HasColumns() }

// WordList holds one word per format, such as its name or extension, for help texts, shell completion and messages.
type WordList []string

// JoinWithOr returns the list as "a, b or c".
func (l WordList) JoinWithOr() string {
	if len(l) < 2 {
		return strings.Join(l, "")
	}
	return strings.Join(l[:len(l)-1], ", ") + " or " + l[len(l)-1]
}

// Names lists the names of the selected formats.
func Names(selects func(*Descriptor) bool) (names WordList) {
	for _, r := range descriptors {
		if selects(r) {
			names = append(names, r.Name())
		}
	}
	return names
}

// Extensions lists the usual extensions of the selected formats.
func Extensions(selects func(*Descriptor) bool) (extensions WordList) {
	for _, r := range descriptors {
		if selects(r) && len(r.Extensions) > 0 {
			extensions = append(extensions, r.Extensions[0])
		}
	}
	return extensions
}

// SQLTableFunctions lists the usual table functions of all formats.
func SQLTableFunctions() (functions WordList) {
	for _, r := range descriptors {
		if len(r.SQLTableFunctions) > 0 {
			functions = append(functions, r.SQLTableFunctions[0])
		}
	}
	return functions
}
