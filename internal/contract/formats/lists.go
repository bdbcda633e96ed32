package formats

import (
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
)

// Text selects the text formats.
func Text(r *Row) bool { return r.Text }

// Piped selects the formats that external programs can read and write.
func Piped(r *Row) bool { return r.Piped }

// Lake selects the formats of tables, which are folders with a log.
func Lake(r *Row) bool { return r.ID == pb.Format_FORMAT_DELTA || r.ID == pb.Format_FORMAT_ICEBERG }

// Writable selects the formats in which a result can be written as a single file.
func Writable(r *Row) bool { return !r.InputOnly && !Lake(r) }

// WritesColumns selects the Writable formats that preserve a result's columns.
func WritesColumns(r *Row) bool { return Writable(r) && r.HasColumns() }

// List holds one word per format, such as its name or extension, for help texts, shell completion and messages.
type List []string

// Or returns the list as "a, b or c".
func (l List) Or() string {
	if len(l) < 2 {
		return strings.Join(l, "")
	}
	return strings.Join(l[:len(l)-1], ", ") + " or " + l[len(l)-1]
}

// Names lists the names of the selected formats.
func Names(selects func(*Row) bool) (names List) {
	for _, r := range rows {
		if selects(r) {
			names = append(names, r.Name())
		}
	}
	return names
}

// Extensions lists the usual extensions of the selected formats.
func Extensions(selects func(*Row) bool) (extensions List) {
	for _, r := range rows {
		if selects(r) && len(r.Extensions) > 0 {
			extensions = append(extensions, r.Extensions[0])
		}
	}
	return extensions
}

// Functions lists the usual table functions of all formats.
func Functions() (functions List) {
	for _, r := range rows {
		if len(r.Functions) > 0 {
			functions = append(functions, r.Functions[0])
		}
	}
	return functions
}
