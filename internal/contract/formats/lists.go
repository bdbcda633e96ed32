package formats

import (
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
)

// The predicates in this file select formats for Names and Extensions, so that messages stay correct when a format is
// added. For example, Names(IsText).JoinWithOr() is "lines, csv or json".

// IsText selects the text formats.
func IsText(d *Descriptor) bool { return d.IsText }

// IsPipeable selects the formats that external programs can read and write.
func IsPipeable(d *Descriptor) bool { return d.IsPipeable }

// IsLakehouseTable selects the formats of tables, which are folders with a log.
func IsLakehouseTable(d *Descriptor) bool {
	return d.ID == pb.Format_FORMAT_DELTA || d.ID == pb.Format_FORMAT_ICEBERG
}

// IsWritableAsFile selects the formats in which a result can be written as a single file.
func IsWritableAsFile(d *Descriptor) bool { return !d.IsInputOnly && !IsLakehouseTable(d) }

// WritesColumns selects the writable formats that preserve a result's columns.
func WritesColumns(d *Descriptor) bool { return IsWritableAsFile(d) && d.HasColumns() }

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
	for _, d := range descriptors {
		if selects(d) {
			names = append(names, d.Name())
		}
	}
	return names
}

// Extensions lists the preferred extension of each selected format.
func Extensions(selects func(*Descriptor) bool) (extensions WordList) {
	for _, d := range descriptors {
		if selects(d) && len(d.Extensions) > 0 {
			extensions = append(extensions, d.Extensions[0])
		}
	}
	return extensions
}

// SQLTableFunctions lists the preferred table function of each format that has one.
func SQLTableFunctions() (functions WordList) {
	for _, d := range descriptors {
		if len(d.SQLTableFunctions) > 0 {
			functions = append(functions, d.SQLTableFunctions[0])
		}
	}
	return functions
}
