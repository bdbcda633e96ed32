package cli

import (
	"fmt"
	"os"

	"golang.org/x/term"

	"github.com/millrace/millrace/internal/client/view"
)

// printf writes formatted text to standard output.
func (a *app) printf(format string, args ...any) error {
	_, err := fmt.Fprintf(a.stdout, format, args...)
	return err
}

// printJSON writes a value to standard output as indented JSON.
func (a *app) printJSON(v any) error { return view.WriteJSON(a.stdout, v) }

// printJSONLine writes a value to standard output as one line of JSON.
func (a *app) printJSONLine(v any) error { return view.WriteJSONLine(a.stdout, v) }

// printTable writes a table to standard output, fitted to the terminal.
func (a *app) printTable(t *view.Table) error { return t.Write(a.stdout, terminalWidth(a.stdout)) }

// terminalWidth returns the width of a terminal in characters. It returns 0 if the file is not a
// terminal.
func terminalWidth(file *os.File) int {
	width, _, err := term.GetSize(int(file.Fd()))
	if err != nil {
		return 0
	}
	return width
}
